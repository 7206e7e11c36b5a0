"""Runs `everstep scale` on a running job."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.jobs import run_job
from tests.megatron.support.numbered import SCRIPT
from tests.support.cli import call, scale

# A checkpoint of another size loses the dropout masks, and Adam would amplify tiny rounding errors.
FLAGS = f"""{SMALL} --hidden-dropout 0 --attention-dropout 0 --adam-eps 1e-3 --train-iters 19
--global-batch-size 16 --micro-batch-size 2 --eval-interval 9"""
OPTIONS = {"script": SCRIPT, "transformer_engine": True}


def wait_for_scaling(folder):
    """A patch: once the ranks have committed a step of theirs, they say so, and wait until they are
    to pause or the test lets them finish."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.step_begins

    def beginning(self, number):
        plan = self._assignment.plan
        if number == plan.resume_step + 4:
            (folder / "waits").touch()
            until(lambda: self._committer.wants_pause or (folder / "finish").exists())
        begin(self, number)

    StepCoordinator.step_begins = beginning


def run_scaled(folder, sizes, flags, settings=(), **options):
    """Run a job, and ask it for these sizes. Returns it, what the commands said, and its status."""
    settings = ["parallel.max_replicas=4", *settings]
    options |= OPTIONS | {"settings": settings, "patches": [partial(wait_for_scaling, folder)]}

    def ask():
        try:
            until(lambda: (folder / "waits").exists() or (folder / "finish").exists())
            said = "".join(scale(folder / "run", replicas) for replicas in sizes)
            return said, call("status", folder / "run")
        finally:
            (folder / "finish").touch()

    # The job stays in this thread, as the tests' fork server ends with the one that starts it.
    with ThreadPoolExecutor() as threads:
        asking = threads.submit(ask)
        try:
            job = run_job(folder, FLAGS, flags, **options)
        finally:
            (folder / "finish").touch()
    assert not asking.exception(), f"{asking.exception()}\n{job.run.output}"
    return job, *asking.result()
