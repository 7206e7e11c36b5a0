"""Runs `everstep update` on a running job."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.script import user_files
from tests import emulator
from tests.e2e.torchrun.jobs import until
from tests.megatron.support.disturbances import wait_for_updates
from tests.megatron.support.jobs import run_job

ENGINE = {"transformer_engine": True}
PATIENT = ["health.progress_floor_seconds=600"]


def update(folder, words=""):
    return CliRunner().invoke(app, ["update", str(folder / "run"), *words.split()])


def treat_the_emulator_as_installed():
    """A patch: the emulator stands in for packages. As new code of the user's, it would give the
    ranks a new interpreter, which lacks the other patches."""
    user_files._NEVER_THE_USERS += (f"{Path(emulator.__file__).parent}/",)


def run_with(user, folder, *flags, settings=(), patches=(), **options):
    """Run a job, and call `user` once it trains. Returns the job and what `user` returned."""

    has_ended = threading.Event()

    def act():
        steps = folder / "run/steps.jsonl"
        try:
            until(lambda: has_ended.is_set() or (steps.exists() and steps.stat().st_size))
            return None if has_ended.is_set() else user()
        finally:
            (folder / "go").touch()

    # The job gets this thread, as the fork server ends with the thread that started it.
    with ThreadPoolExecutor(1) as thread:
        acting = thread.submit(act)
        patches = [treat_the_emulator_as_installed, partial(wait_for_updates, 3), *patches]
        job = run_job(
            folder, *flags, settings=[*PATIENT, *settings], patches=patches, **ENGINE, **options
        )
        has_ended.set()
    assert acting.result() is not None, job.run.output
    return job, acting.result()
