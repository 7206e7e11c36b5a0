"""Runs `everstep checkpoint save` on a running job."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from tests.e2e.torchrun.jobs import until
from tests.megatron.support.jobs import run_job
from tests.megatron.support.rollbacks import FLAGS
from tests.megatron.support.updates import ENGINE, PATIENT

SAVES = "--save saved --load saved --save-interval 8"


def wait_for_request(step, is_ordered):
    """A patch: the first ranks begin `step` only once the job has a request to save.

    If the save `is_ordered`, they wait for the order to reach them.
    """
    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        if number == step and steps._assignment.plan.generation == 1:
            Path("waiting").touch()
            if is_ordered:
                until(lambda: steps._saves.request)
            else:
                until(lambda: "save_accepted" in Path("run/journal.jsonl").read_text())
        begin(steps, number)

    StepCoordinator.step_begins = beginning


def save_during_iteration_4(folder, *flags, settings=(), patches=(), is_ordered=True, **options):
    """Run a job, and return it with the result of the command."""
    has_ended = threading.Event()

    def user():
        until(lambda: has_ended.is_set() or (folder / "waiting").exists())
        command = CliRunner().invoke(app, ["checkpoint", "save", str(folder / "saved")])
        assert command.exit_code or Path(command.stdout.strip(), ".metadata").exists()
        return command

    options |= {
        "settings": [*PATIENT, *settings],
        "patches": [partial(wait_for_request, 3, is_ordered), *patches],
    }
    with ThreadPoolExecutor(1) as thread:
        asking = thread.submit(user)
        job = run_job(folder, *FLAGS, SAVES, *flags, **ENGINE, **options)
        has_ended.set()
    assert job.run.summary["outcome"] == "completed", job.run.output
    return job, asking.result()
