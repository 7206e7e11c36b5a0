"""Runs `everstep rollback` on a running job."""

import re
from functools import partial
from pathlib import Path

from typer.testing import CliRunner

from everstep.elastic.checkpoint.megatron_tracker import iterations
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.trainer.cli.main import app
from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.updates import run_with

FLAGS = SMALL, TUNED, "--train-iters 10 --eval-iters 0"
SAVES = "--save saved --load saved --save-interval 2"


def rollback(folder, words):
    """Run the command, and return the flags that it prints for torchrun."""
    result = CliRunner().invoke(app, ["rollback", str(folder / "run"), *words.split()])
    assert result.exit_code == 0, result.output
    return re.search(r"under torchrun, add: (.*)", result.output)[1]


def wait_for_request(step):
    """A patch: the job's first ranks begin `step` only once they are asked to pause."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        if number >= step and steps._assignment.plan.generation == 1:
            Path("waiting").touch()
            until(lambda: steps._committer.wants_pause)
        begin(steps, number)

    StepCoordinator.step_begins = beginning


def roll_back_while_running(folder, *flags, gpus):
    def user():
        until((folder / "waiting").exists)
        return rollback(folder, "--to 2 --skip 4-5")

    (folder / "go").touch()
    patches = [partial(wait_for_request, 6)]
    job, printed = run_with(user, folder, *FLAGS, SAVES, *flags, gpus=gpus, patches=patches)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert printed in job.run.output
    assert iterations(folder / "saved" / SKIPPED)[:2] == [4, 6]
    return job, printed
