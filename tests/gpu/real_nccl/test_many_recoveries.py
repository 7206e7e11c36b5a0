"""A process that stays through many recoveries runs out of neither CUDA streams nor memory.

The stubs report a stream that a live communicator shares with another one or with a copy.
"""

from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from everstep.trainer.features.in_place.communicators.keeper import settle
from everstep.trainer.features.in_place.communicators.streams import Streams
from everstep.trainer.tools.emulator.environment import EmulatorReported
from tests.gpu.real_nccl.bare_ranks import GROUPS, play, together
from tests.gpu.real_nccl.job_flags import FLAGS
from tests.megatron.support.jobs import check_in_place, kill, run_job

RECOVERIES = 40


def use_streams(count):
    """Use each communicator's stream, and `count` streams of the script."""
    tensor = torch.ones(1, device="cuda")
    for group in GROUPS.values():
        dist.all_reduce(tensor, group=group, async_op=True).wait()
    for _ in range(count):
        with torch.cuda.stream(torch.cuda.Stream()):
            tensor.to("cpu", non_blocking=True)


def skip_no_streams():
    Streams.end_run = lambda _: None


def runs_take_streams(job, count, has_bug):
    world = job.processes[:2]
    if has_bug:
        together(world, skip_no_streams)
    for run in range(3):
        assert job.begin(world, {f"new {run}": [[0, 1]]})[0] == (run > 0)
        together(world, use_streams, count)
        together(world, settle)


@pytest.mark.parametrize("count", [30, 20], ids=["to a communicator", "to the script"])
def test_the_stream_of_a_kept_communicator_is_not_handed_out_again(count):
    play(runs_take_streams, count, False)
    with pytest.raises(EmulatorReported, match="SHARED_STREAM"):
        play(runs_take_streams, count, True)


def record_memory():
    """A patch: rank 0 writes down its resources before the second new step of each plan."""
    import psutil

    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        if steps._assignment.rank == 0 and number == steps._assignment.plan.resume_step + 1:
            reserved, (free, total) = torch.cuda.memory_reserved(), torch.cuda.mem_get_info()
            with Path("resources").open("a") as file:
                print(reserved, total - free, psutil.Process().num_fds(), file=file)
        begin(steps, number)

    StepCoordinator.step_begins = beginning


@pytest.mark.chaos
def test_forty_recoveries_share_no_stream_and_leak_no_memory(stock, tmp_path, monkeypatch):
    # NCCL's RAS thread tries to reconnect to each lost process for a minute, so the number of its
    # sockets would follow the pace of the recoveries.
    monkeypatch.setenv("NCCL_RAS_ENABLE", "0")
    flags = f"{FLAGS} --tensor-model-parallel-size 2 --train-iters {4 * RECOVERIES + 4}"
    steps = range(4, 4 * RECOVERIES + 1, 4)
    faults = [kill(step, "backward", 1, step // 4 % 2, heal_at_step=0) for step in steps]
    settings = "health.flap_window_seconds=0.001", "parallel.min_replicas=2"
    settings += ("megatron.damaged_replicas=drop",)
    job = run_job(
        tmp_path, flags, gpus=4, faults=faults, settings=settings, patches=[record_memory]
    )
    check_in_place(job, stock(flags, ranks=4, seconds=1200), kept=[3] * RECOVERIES)
    assert not job.reports
    assert sum(it["kept_communicators"] for it in job.entries("ranks_kept")) >= RECOVERIES / 2
    rows = [map(int, line.split()) for line in (tmp_path / "resources").read_text().splitlines()]
    for name, values in zip(("reserved", "used", "files"), zip(*rows, strict=True), strict=True):
        print(name, *values)
        assert min(values[-10:]) <= max(values[:10]), name
