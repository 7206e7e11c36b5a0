"""A job whose hooks have a bug trains to its end without that feature, or without hooks."""

import re
from functools import partial
from pkgutil import resolve_name

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.megatron.support.copied_loop import copy_loop
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.plain_script import SCRIPT

FLAGS = SMALL, LOCAL_LAYERS, "--num-layers 1 --global-batch-size 4 --eval-iters 0 --train-iters 9"
SAVES = "--save saved --load saved --save-interval 3"


def plant(owner, method, first_step):
    """A patch: from this step on, a method takes other arguments than everstep passes."""
    from everstep.trainer.hooks import library

    kind = resolve_name(f"everstep.trainer.{owner}")
    plain = getattr(kind, method)

    def changed(*args, **kwargs):
        if library.current().current_step() >= first_step:
            kwargs["planted"] = True
        return plain(*args, **kwargs)

    setattr(kind, method, changed)


@pytest.mark.chaos
def test_a_job_continues_without_the_features_that_have_bugs(stock, tmp_path):
    patches = (
        partial(plant, "features.inputs.batches.recorder:BatchRecorder", "next_step", 1),
        partial(plant, "features.snapshots.snapshots:Snapshots", "take", 4),
    )
    fault = kill(6, "backward", heal_at_step=0)
    job = run_job(tmp_path, *FLAGS, SAVES, gpus=1, patches=patches, faults=[fault])
    check_same_bits(job, stock(*FLAGS, ranks=1))
    banned = [ban["feature"] for ban in job.entries("bans")[-1]["bans"] if ban["source"] == "bug"]
    assert banned == ["recording the batches", "snapshots"]
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"
    assert "everstep itself failed" in job.run.output and "batches/recorder.py" in job.run.output


@pytest.mark.chaos
def test_a_trained_run_saves_its_snapshot_and_continues_without_hooks(stock, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    bug = partial(plant, "rank.steps:StepCoordinator", "step_logged", 6)
    job = run_job(tmp_path / "job", *FLAGS, SAVES, gpus=1, patches=[bug], script=script)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert job.entries("checkpoint")[-1]["step"] == job.run.steps[-1]["step"] > 2
    assert "without hooks, because everstep's code for following" in job.run.output
    printed = re.findall(r"iteration +(\d+)/.*? loss: (\S+)", job.run.output)
    steps = stock(*FLAGS, ranks=1).steps
    expected = {number: next(iter(step.losses.values())) for number, step in steps.items()}
    assert {int(number): float(loss) for number, loss in printed} == pytest.approx(expected)


@pytest.mark.chaos
def test_a_setup_with_an_averaged_model_costs_the_hooks_until_it_is_taken_out(stock, tmp_path):
    script = tmp_path / "train.py"
    use_copy = "import copied_loop\nmegatron.training.pretrain = copied_loop.pretrain\n"
    script.write_text(SCRIPT.replace("runpy.run_path", f"{use_copy}runpy.run_path"))
    flags = *FLAGS, "--save saved --load saved --save-interval 5 --exit-interval 5"
    copy_loop(tmp_path, average="torch.nn.Identity()")
    first = run_job(tmp_path, *flags, gpus=1, script=script)
    assert first.run.exit_code == 18, first.run.output
    assert "returned (list, Identity, " in first.entries("restart")[-1]["obstacles"]["hooks"]
    copy_loop(tmp_path, average=None)
    fault = kill(8, "backward", heal_at_step=0)
    second = run_job(tmp_path, *flags, gpus=1, script=script, faults=[fault])
    assert second.entries("plan")[-1]["state_source"] == "peers", second.run.output
    assert [line["loss"] for line in second.run.steps] == stock(*FLAGS, ranks=1).losses[5:]


def refuse_copies(first_step):
    """A patch: from this step on, the driver refuses the copies of a snapshot."""
    from everstep.trainer.features.snapshots.snapshots import Snapshots

    def take(snapshots, step, *args, plain=Snapshots.take):
        if step >= first_step:
            raise RuntimeError("CUDA error: invalid argument")
        plain(snapshots, step, *args)

    Snapshots.take = take


@pytest.mark.chaos
def test_a_later_cuda_error_in_a_snapshot_costs_only_the_snapshots(stock, tmp_path):
    job = run_job(tmp_path, *FLAGS, SAVES, gpus=1, patches=[partial(refuse_copies, 4)])
    check_same_bits(job, stock(*FLAGS, ranks=1))
    assert [ban["subject"] for ban in job.entries("bans")[-1]["bans"]] == ["snapshots"]
    assert "report that bug" in job.run.output


@pytest.mark.chaos
def test_an_error_at_the_start_costs_the_hooks_only_until_the_next_launch(stock, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    flags = *FLAGS, "--save saved --load saved --save-interval 5 --exit-interval 5"
    first = run_job(tmp_path, *flags, gpus=1, script=script, patches=[partial(refuse_copies, 0)])
    assert first.run.exit_code == 18, first.run.output
    assert "Level of protection: restarts" in first.run.output
    assert "report that bug" in first.run.output
    second = run_job(tmp_path, *flags, gpus=1, script=script)
    assert [line["loss"] for line in second.run.steps] == stock(*FLAGS, ranks=1).losses[5:]


TYPO_IN_MODEL = "megatron.core.models.gpt.GPTModel.forward = lambda *args, **kwargs: modle"


@pytest.mark.parametrize(
    ("typo", "attempts", "says"),
    [
        (TYPO_IN_MODEL, 3, "also occurs without everstep's hooks"),
        pytest.param("modle", 1, "has met this error too", marks=pytest.mark.chaos),
    ],
    ids=["in the model", "before pretrain"],
)
def test_a_typo_halts_the_job_with_its_own_error(tmp_path, typo, attempts, says):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.replace("runpy.run_path", f"{typo}\nrunpy.run_path"))
    job = run_job(tmp_path, *FLAGS, SAVES, gpus=1, script=script)
    assert (job.run.exit_code, len(job.entries("plan"))) == (3, attempts), job.run.output
    assert "'modle'" in job.entries("halt")[-1]["reason"] and says in job.run.output
