"""`everstep profile`, and `everstep inject RUN heal`, on a running job."""

import ctypes
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from tests.e2e.torchrun.jobs import Job, until
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support.jobs import EVERY_STEP, run_job
from tests.support.cli import call_on_job
from tests.support.traces import check_traces

pytestmark = pytest.mark.chaos

FLAGS = SMALL, TUNED, LOCAL_LAYERS, "--train-iters 100000 --eval-interval 100000 --eval-iters 0"
SETTINGS = ["health.quarantine_max_seconds=0.1", "health.progress_floor_seconds=5"]


def with_slow_exports():
    """A patch: an export holds Python's lock for longer than a worker may be silent, or others may
    wait, as that of a large trace does. It also leaves the id of the launcher's parent."""
    from torch.autograd.profiler import profile

    export = profile.export_chrome_trace

    def slowly(self, path):
        ctypes.PyDLL(None).sleep(8)
        export(self, path)

    profile.export_chrome_trace = slowly
    Path("runner").write_text(str(os.getpid()))


def test_ranks_are_profiled_without_a_restart_and_a_gpu_is_returned(stock, tmp_path):
    running = Job(tmp_path)

    def trains_with(ranks):
        def does():
            plans, steps = running.entries("plan"), running.steps()
            is_warm = len(steps) > 4 and steps[-4]["generation"] == plans[-1]["generation"]
            return is_warm and sum(map(sum, plans[-1]["degrees"])) == ranks

        until(does, running.logs)

    def use():
        try:
            trains_with(2)
            output = call_on_job(running, "profile --rank 1")
            check_traces(running.run_dir, output, [1], steps=3)
            traced = len(running.steps())
            until(lambda: len(running.steps()) > traced + 3)
            assert len(running.entries("plan")) == 1
            call_on_job(running, "inject sigkill --slot 1.0 --yes")
            trains_with(1)
            assert "Healed node0/1" in call_on_job(running, "inject heal")
            trains_with(2)
            return traced + 3
        finally:
            psutil.Process(int((tmp_path / "runner").read_text())).children()[0].terminate()

    # The job gets this thread, as the fork server ends with the thread that started it.
    with ThreadPoolExecutor(1) as thread:
        using = thread.submit(use)
        job = run_job(
            tmp_path, *FLAGS, settings=[*SETTINGS, EVERY_STEP], patches=[with_slow_exports]
        )
    steps = using.result()

    assert [each["fault"] for each in job.entries("failure")] == [10_001]
    assert not job.entries("hang") and not job.entries("stalled")
    expected = stock(*FLAGS, f"--exit-interval {steps}", ranks=2).steps.values()
    losses = [next(iter(step.losses.values())) for step in expected]
    assert [line["loss"] for line in job.run.steps[:steps]] == losses
