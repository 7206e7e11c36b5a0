"""A rank dies in an NVLS collective again and again, and takes its neighbor along each time."""

import signal
from contextlib import suppress
from functools import partial

import pytest

from benchmarks.lib import fake_nvml
from everstep.trainer.tools.emulator.hardware import Hardware
from tests.e2e.torchrun.jobs import until
from tests.megatron.support import jobs
from tests.megatron.support.mock_host import Host, run_on

ITERATIONS = 15
DEATHS = (3, 7, 11)


def die_in_collectives(folder):
    """A patch: rank 1 is killed. Except the last time, its neighbor is reported first."""
    import torch

    from everstep.trainer.rank.steps import StepCoordinator
    from everstep.trainer.worker import supervisor

    def begin(steps, step, plain=StepCoordinator.step_begins):
        plain(steps, step)
        launched = folder / f"launched {step}"
        if step not in DEATHS or launched.exists():
            return
        ones = torch.ones(1, device="cuda")
        torch.distributed.all_reduce(ones)
        ones.item()
        if torch.cuda.current_device() == 1:
            until(launched.exists, str)
            signal.raise_signal(signal.SIGKILL)
        torch.distributed.all_reduce(ones)
        launched.touch()
        if step == DEATHS[0]:
            # cuBLAS may be the first to meet the error, and does not name it.
            with suppress(RuntimeError):
                ones.item()
            raise RuntimeError("CUDA error: CUBLAS_STATUS_EXECUTION_FAILED")
        ones.item()

    def report_late(plain, *args):
        deaths = len([*folder.glob("launched *")])
        if deaths < len(DEATHS):
            journal = folder / "run/journal.jsonl"
            until(lambda: journal.read_text().count('"connection_lost"') >= deaths, str)
        return plain(*args)

    StepCoordinator.step_begins = begin
    supervisor.exit_like_child = partial(report_late, supervisor.exit_like_child)
    supervisor.outlive = partial(report_late, supervisor.outlive)


@pytest.mark.chaos
def test_only_the_killed_rank_is_blamed(tmp_path):
    pytest.importorskip("pynvml")
    root = Host(tmp_path / "host0").root
    Hardware(tmp_path / "hardware", root.name).enable_nvls(root / "dev/kmsg")
    job = jobs.run_job(
        tmp_path,
        *jobs.TINY,
        f"--train-iters {ITERATIONS} --tensor-model-parallel-size 2",
        settings=[jobs.EVERY_STEP, "health.quarantine_max_seconds=0.1"],
        patches=[
            partial(run_on, root, fake_nvml.build(tmp_path)),
            partial(die_in_collectives, tmp_path),
        ],
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [line["step"] for line in job.run.steps] == list(range(ITERATIONS))
    lost = job.entries("connection_lost")
    assert len(lost) >= 2
    assert all("Invalid access of peer GPU memory" in it["detail"] for it in lost)
    failures = job.entries("failure")
    assert [it["device"] for it in failures if it["member"]] == ["node0/1"] * len(DEATHS)
    assert {it["device"] for it in failures if "XID" in it["evidence"]} == {"node0/0"}
    assert {it["severity"] for it in failures} == {"transient"}
    assert {it["device"] for it in job.entries("quarantined")} == {"node0/1"}
    assert not job.entries("attempt_failed")
