"""`everstep.train`, and what a script may get wrong."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.scripts.command import kill, run_script
from tests.own_loop.jobs.checks import check_like_calm

EXAMPLE = Path("examples/custom_training/my_training.py")
CALL = "everstep.train(model=model, data=data, loss=loss, config=job)"


def run_like_one_process(tmp_path, script, both, layout, fault):
    """The run at `layout` through a fault, with the numbers and metrics of a calm process."""
    one = "--set parallel.tensor=1 --set parallel.replicas=1"
    calm = run_script(tmp_path / "calm", both, one, script)
    run = run_script(tmp_path / "hit", both, layout, script, faults=[fault])
    check_like_calm(run, calm, tolerance=1e-9, failures=1)
    for ours, theirs in zip(run.steps, calm.steps, strict=True):
        assert ours["metrics"] == pytest.approx(theirs["metrics"], abs=1e-9)
    return run


@pytest.mark.chaos
def test_the_example_with_stages_a_ramp_and_a_kill_is_one_process(tmp_path):
    # In the first steps a replica has no sample.
    ramp = '[{"samples":1,"steps":2},{"samples":5,"steps":3}]'
    both = f"--set train.dtype=float64 --set train.steps=8 --set train.batch_ramp={ramp}"
    staged = "--set parallel.pipeline=2 --set parallel.sequence_parallel=true"
    run = run_like_one_process(tmp_path, EXAMPLE, both, staged, kill(3, "backward", 1, 1))
    assert [step["tokens"] for step in run.steps] == [15, 15, 75, 75, 75, 120, 120, 120]


@pytest.mark.chaos
def test_a_loss_of_logits_sees_the_whole_sequence_of_a_ep_group_with_unlike_degrees(tmp_path):
    own = "torch.nn.functional.cross_entropy(model(batch[:, :-1]).mT, labels, reduction='none')"
    script = tmp_path / "mine.py"
    script.write_text(EXAMPLE.read_text().replace("model(batch[:, :-1], labels=labels)", own))
    ramp = '[{"samples":1,"steps":2}]'
    both = f"--set train.dtype=float64 --set train.steps=6 --set train.batch_ramp={ramp}"
    shared = "--set parallel.context=2 --set parallel.sequence_parallel=true"
    run_like_one_process(tmp_path, script, both, shared, kill(3, "keys", 1, 1))


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("right", "wrong", "words"),
    [
        (CALL, "", "ended without calling pretrain or everstep.train"),
        (CALL, f"{CALL}\n{CALL}", "would train a second time, in line 32"),
        (CALL, f"for _ in 'ab':\n {CALL}", "would train a second time, in line 31"),
        (CALL, "exit(3)", "exited before training began: 3"),
        (CALL, "1 / 0", 'mine.py", line 31, in <module>'),
        ("return [torch", "yield from [torch", "generator, is empty or cannot be indexed"),
        ("% 50", "+ 50", "sample 0 has token 50 at position 0, but model.vocab_size is 50"),
        ("first + 16", "first + 9", "shape [1, 8], but train.seq_length is 15"),
        ("losses.sum(),", "losses.sum() #", "The loss function returned Tensor"),
        ("losses.sum(),", "losses.sum() * torch.rand(()),", "returns different results"),
        ("labels=labels", "None, torch.zeros(15, 15), labels=labels", "a mask that is not causal"),
        ("labels % 2", "model(labels)", "calls the model twice"),
        ("labels % 2", "labels.oddness", 'mine.py", line 22, in loss'),
        ('"steps"', '"step"', "train.step: There is no such setting. Did you mean train.steps?"),
    ],
)
def test_a_mistake_is_refused_before_anything_is_trained(tmp_path, right, wrong, words):
    (tmp_path / "mine.py").write_text(EXAMPLE.read_text().replace(right, wrong))
    run = run_script(tmp_path, "--loop everstep", tmp_path / "mine.py")
    assert run.exit_code == 2 and words in run.output, run.output
    assert "everstep/trainer" not in run.output and not run.directory.exists()


@pytest.mark.chaos
def test_a_checkout_of_another_version_is_refused(tmp_path):
    (tmp_path / "megatron/core").mkdir(parents=True)
    (tmp_path / "megatron/core/package_info.py").write_text("MAJOR = 0\nMINOR = 9\nPATCH = 0\n")
    (tmp_path / "pretrain.py").write_text("from megatron.training import pretrain")
    run = run_script(tmp_path, tmp_path / "pretrain.py")
    assert run.exit_code == 2 and "has Megatron 0.9.0, but megatron-core 0." in run.output


def test_outside_of_a_job_it_names_the_command():
    call = "import everstep; everstep.train(model=0, data=0, loss=0, config={})"
    said = subprocess.run([sys.executable, "-c", call], capture_output=True, text=True)
    assert said.returncode == 1 and "everstep script" in said.stderr


def test_the_page_has_the_example():
    assert EXAMPLE.read_text() in Path("docs/own-loop/user-code.md").read_text()
