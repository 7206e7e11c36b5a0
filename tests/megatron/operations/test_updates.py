"""`everstep update` gives a running job new flags or new code, as a stock run that is saved and
resumed would get them."""

import re
import sys
from functools import partial
from importlib import import_module
from pathlib import Path

import pytest
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.launch.exit_codes import ExitCode
from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.gpu.stock_megatron.oracle import FOCAL, run_stock
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.updates import (
    ENGINE,
    run_with,
    update,
)

FLAGS = SMALL, TUNED, "--train-iters 16 --eval-iters 0"
SAVES = "--save saved --save-interval 100"
FORWARD = "def forward_step(iterator, model):\n"
ANY_RATE = """from megatron.core.optimizer import optimizer
optimizer.param_group_identifier_keys = ["" if key == "max_lr" else key
                                         for key in optimizer.param_group_identifier_keys]
"""
"""Stock Megatron matches parameter groups by --lr, so it needs this to resume with another one."""
BY_ITSELF = """import pathlib
import megatron.training
from megatron.core import safe_globals
from megatron.core.datasets import utils
utils.compile_helpers = lambda: None
safe_globals.SafeDCPUnpickler._SAFE_CLASSES |= {(pathlib.PosixPath.__module__, "PosixPath")}
"""
"""What the installed Megatron needs to start and resume without everstep's workarounds."""


def stock_resumed(folder, iteration, before, after, ranks=2):
    """The losses of a stock run that is saved after `iteration` and resumed with other flags, and
    its second part."""
    saves = f"{SAVES} --exit-interval {iteration}"
    first = run_stock(folder / "first", *before, saves, ranks=ranks, **ENGINE)
    loads = f"--load {first.folder}/saved --override-opt-param-scheduler"
    script = folder / "resuming.py"
    script.write_text(ANY_RATE * ("--lr " in after) + FOCAL.read_text())
    rest = run_stock(folder / "rest", *before, after, loads, ranks=ranks, script=script, **ENGINE)
    return first.losses + rest.losses, rest


def losses(job):
    assert [line["step"] for line in job.run.steps] == [*range(len(job.run.steps))]
    return [line["loss"] for line in job.run.steps]


def test_two_bad_updates_and_a_lower_learning_rate(tmp_path):
    script, text = tmp_path / "pretrain.py", FOCAL.read_text()
    script.write_text(text)

    def user():
        script.write_text(text.replace(FORWARD, "def forward_step(iterator, model)\n"))
        unreadable = update(tmp_path)
        script.write_text(text.replace(FORWARD, f"{FORWARD}    {{}}['wrong key']\n"))
        return unreadable, update(tmp_path), update(tmp_path, "--keep-code -- --lr 0.002")

    # The recovery must keep the update.
    faults = [kill(14, "backward", heal_at_step=0)]
    job, (unreadable, raising, lower) = run_with(
        user, tmp_path, *FLAGS, script=script, faults=faults
    )

    assert unreadable.exit_code == ExitCode.REFUSED, unreadable.output
    assert re.search(r"pretrain.py, line \d+: SyntaxError", unreadable.output)
    assert raising.exit_code == ExitCode.FAILED, raising.output
    assert "the code of pretrain.py" in raising.output and "KeyError: 'wrong key'" in raising.output
    assert "+    {}['wrong key']" not in (tmp_path / "run/journal.jsonl").read_text()
    assert lower.exit_code == 0 and "--lr: 0.01 -> 0.002" in lower.output, lower.output

    _, tried, back, applied, recovered = job.entries("plan")
    assert tried["resume_step"] == back["resume_step"] == job.entries("update_reverted")[0]["step"]
    assert not any(plan["lost_steps"] for plan in job.entries("plan"))
    assert len(job.entries("failure")) == 1 and not job.entries("script_error")
    expected, rest = stock_resumed(tmp_path, applied["resume_step"], FLAGS, "--lr 0.002")
    assert losses(job) == expected
    assert not bit_differences(job.ranks, rest, from_step=recovered["resume_step"] + 1)


@pytest.mark.chaos
def test_the_same_command_resumes_with_the_update(tmp_path):
    new = "--train-iters 20 --iterations-to-skip 12 --global-batch-size 12 --weight-decay 0.02"
    new += " --lr-decay-style cosine"
    flags = *FLAGS, "--lr-decay-style constant", SAVES, "--exit-interval 18"

    def user():
        tries = "--dry-run -- --lr 0.1", "-- --hidden-size 64", "-- --no-such-flag", f"-- {new}"
        return [update(tmp_path, words) for words in tries]

    first, results = run_with(user, tmp_path, *flags, gpus=1)
    assert [each.exit_code for each in results] == [0, 2, 2, 0], [r.output for r in results]
    assert "hidden: 32 -> 64" in results[1].output and "--no-such-flag" in results[2].output
    assert first.run.summary["outcome"] == "saved", first.run.output

    second = run_job(tmp_path, *flags, gpus=1, **ENGINE)
    assert "The run keeps its updates" in second.run.output
    assert second.run.summary["outcome"] == "completed", second.run.output
    (applied,) = second.entries("update_applied")
    expected, rest = stock_resumed(tmp_path, applied["step"], flags[:-2], new, ranks=1)
    assert [line["loss"] for line in second.run.steps] == expected
    assert not bit_differences(second.ranks, rest, from_step=19)


@pytest.mark.chaos
def test_a_checkpoint_of_the_old_command_is_loaded_with_the_new_one(tmp_path):
    user = partial(update, tmp_path, "-- --lr 0.002")
    settings = ["megatron.snapshots=false"]
    job, result = run_with(user, tmp_path, *FLAGS, SAVES, settings=settings, gpus=1)
    assert result.exit_code == 0, result.output
    (applied,) = job.entries("update_applied")
    assert losses(job) == stock_resumed(tmp_path, applied["step"], FLAGS, "--lr 0.002", ranks=1)[0]


def import_with_megatron(folder, module):
    """A patch: standby processes import a module of the user's, as they do a checkout."""
    from everstep.trainer.hooks import preloading

    preload = preloading.preload

    def importing(seen):
        preload(seen)
        sys.path.insert(0, str(folder))
        import_module(module)

    preloading.preload = importing


@pytest.mark.chaos
def test_a_fix_in_a_module_that_standby_processes_have_imported(tmp_path):
    text = FOCAL.read_text().replace("get_args().focus *", "__import__('focusing').FOCUS *")
    (script := tmp_path / "pretrain.py").write_text(f"import focusing\n{text}")
    (module := tmp_path / "focusing.py").write_text("FOCUS = 0.0\n")

    def user():
        module.write_text("FOCUS = 2.0\n")
        result = update(tmp_path)
        module.write_text("half an edit (")
        return result

    faults = [kill(12, "backward", heal_at_step=0)]
    patches = [partial(import_with_megatron, tmp_path, "focusing")]
    options = {"script": script, "faults": faults, "patches": patches, "gpus": 1}
    job, result = run_with(user, tmp_path, *FLAGS, **options)
    assert result.exit_code == 0 and "the code of focusing.py" in result.output, result.output
    (applied,) = job.entries("update_applied")
    assert losses(job) == stock_resumed(tmp_path, applied["step"], FLAGS, "--focus 2", ranks=1)[0]


@pytest.mark.chaos
def test_code_that_builds_a_smaller_model_or_crashes_in_its_third_step(stock, tmp_path):
    script, text = tmp_path / "pretrain.py", FOCAL.read_text()
    script.write_text(text)
    build = "    config = pretrain_cfg_container_from_args(args, gpt_config_from_args(args))\n"
    crash = f"""calls = []

{FORWARD}    calls.append(1)
    if len(calls) > 2 * 4:
        __import__('os').abort()
"""

    def user():
        # The read would refuse this at once, so only the ranks get to see it.
        is_rank = "__import__('os').environ['TORCHELASTIC_RUN_ID'] != 'read'"
        shrink = f"    if {is_rank}: config.model.transformer.num_layers = 1\n"
        script.write_text(text.replace(build, build + shrink))
        smaller = update(tmp_path)
        script.write_text(text.replace(FORWARD, crash))
        return smaller, update(tmp_path, "-- --lr 0.5")

    job, (smaller, crashing) = run_with(user, tmp_path, *FLAGS, script=script, gpus=1)
    assert (smaller.exit_code, crashing.exit_code) == (ExitCode.FAILED, ExitCode.FAILED)
    assert "the same model" in smaller.output and "SIGABRT" in crashing.output, crashing.output
    check_same_bits(job, stock(*FLAGS, **ENGINE))


def wait_after_five_steps():
    """A patch: each plan goes no further, except to pause, until a file `go` exists."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        if number >= steps._assignment.plan.resume_step + 5:
            until(lambda: steps._committer.wants_pause or Path("go").exists())
        begin(steps, number)

    StepCoordinator.step_begins = beginning


@pytest.mark.chaos
def test_a_rollback_that_undoes_an_update_trains_as_if_there_was_none(stock, tmp_path):
    flags = *FLAGS, "--train-iters 24"

    def user():
        bad = update(tmp_path, "-- --lr 0.5 --weight-decay 0.7")
        back = ["rollback", str(tmp_path / "run"), "--to", "2", "--undo-updates"]
        return bad, CliRunner().invoke(app, back)

    saves = "--save saved --save-interval 2"
    options = {"gpus": 1, "patches": [wait_after_five_steps]}
    job, (bad, back) = run_with(user, tmp_path, *flags, saves, **options)
    assert (bad.exit_code, back.exit_code) == (0, 0), bad.output + back.output
    assert "--lr: 0.01 -> 0.5" in back.output
    assert losses(job) == stock(*flags, ranks=1, **ENGINE).losses


@pytest.mark.chaos
def test_an_edited_command_keeps_the_update_even_without_hooks(tmp_path):
    flags = *FLAGS, SAVES, "--load saved --exit-interval 8"
    user = partial(update, tmp_path, "-- --lr 0.002")
    (script := tmp_path / "pretrain.py").write_text(BY_ITSELF + FOCAL.read_text())
    _, result = run_with(user, tmp_path, *flags, script=script, gpus=1)
    assert result.exit_code == 0, result.output

    # Megatron itself cannot load that checkpoint with the command's rate.
    plain = {"settings": ["megatron.protection=restarts"], "script": script, "gpus": 1}
    second = run_job(tmp_path, *flags, "--log-throughput", **plain, **ENGINE)
    assert "The run keeps its updates (--lr: 0.01 -> 0.002)" in second.run.output
    assert (tmp_path / "saved/latest_checkpointed_iteration.txt").read_text().strip() == "16"
