"""Whole jobs lose a rank or a connection at the worst moments, and end on stock Megatron's bits."""

import ctypes
import os
import signal
from functools import partial
from pathlib import Path
from pkgutil import resolve_name

import pytest
import torch
import torch.distributed as dist

from tests.e2e.torchrun.jobs import until
from tests.gpu.real_nccl.bare_ranks import IS_EAGER, IS_NCCL2, IS_OLDEST_TORCH
from tests.gpu.real_nccl.job_flags import FLAGS
from tests.gpu.real_nccl.operations import break_network
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS
from tests.megatron.support import guests
from tests.megatron.support.jobs import check_in_place, check_same_bits, kill, run_job
from tests.megatron.support.numbered import SCRIPT

STEP = 4
chaos = partial(pytest.param, marks=pytest.mark.chaos)


def once_before(owner, name, deed):
    """A patch: in `STEP`, rank 1 calls `deed` before the function `name` of a module or class."""
    from everstep.trainer.rank.steps import StepCoordinator

    plain, begin, due = getattr(resolve_name(owner), name), StepCoordinator.step_begins, []

    def beginning(steps, number):
        if number == STEP and steps._assignment.rank == 1 and not Path("done").exists():
            Path("done").touch()
            due.append(deed)
        begin(steps, number)

    def calling(*args, **kwargs):
        if due:
            due.pop()()
        return plain(*args, **kwargs)

    StepCoordinator.step_begins = beginning
    setattr(resolve_name(owner), name, calling)


def check_nobody_is_blamed(job):
    assert job.entries("connection_lost")
    for event in "failure", "script_error", "in_place_failed", "bans", "stalled":
        assert not job.entries(event)


@pytest.mark.parametrize(
    ("flags", "owner", "name"),
    [
        pytest.param(
            "",
            "megatron.core.distributed.param_and_grad_buffer:_ParamAndGradBucketGroup",
            "start_grad_sync",
            id="gradient reduction",
        ),
        chaos(
            "--pipeline-model-parallel-size 2",
            "megatron.core.pipeline_parallel.p2p_communication",
            "_batched_p2p_ops",
            id="pipeline message",
        ),
        chaos(
            "--num-experts 2 --expert-model-parallel-size 2 --disable-bias-linear "
            "--moe-token-dispatcher-type alltoall",
            "megatron.core.transformer.moe.token_dispatcher",
            "all_to_all",
            id="all-to-all",
        ),
    ],
)
def test_a_network_error_costs_at_most_the_process_that_had_it(stock, tmp_path, flags, owner, name):
    patches = [partial(once_before, owner, name, break_network)]
    job = run_job(tmp_path, FLAGS, flags, patches=patches)
    check_in_place(job, stock(FLAGS, flags, ranks=2), kept=[2 if IS_NCCL2 else 1])
    check_nobody_is_blamed(job)


def break_link():
    from everstep.trainer.features.in_place.communicators import status

    (backend,) = status.private_backends.values()
    ctypes.CDLL(None).stub_network_error(ctypes.c_void_p(backend._comm_ptr()))


@pytest.mark.skipif(IS_OLDEST_TORCH, reason="torch does not tell its communicator")
def test_a_guest_survives_the_loss_of_its_link(stock, tmp_path):
    flags = guests.FLAGS, LOCAL_LAYERS, "--tensor-model-parallel-size 2 --eval-iters 0"
    flags += ("--position-embedding-type rope",)
    patch = partial(once_before, "everstep.ntp.padded.guest_link:AllAtOnce", "receive", break_link)
    trouble = {"faults": [kill(1, "backward", 1)], "patches": [patch]}
    job = guests.run_with_guests(tmp_path, *flags, gpus=4, transformer_engine=False, **trouble)
    guests.check_like_stock(job, stock(*flags, ranks=4, script=SCRIPT))
    assert guests.degrees(job) == [[2, 2], [2, 1], [2, 1]]
    assert len(job.entries("failure")) == 1 and not job.entries("script_error")
    first, second = job.entries("ranks_kept")
    assert first["kept_ranks"] == 3 and second["kept_ranks"] >= 2


@pytest.mark.chaos
def test_a_guest_with_fewer_stages_exchanges_with_all_stages_on_one_link(stock, tmp_path):
    flags = guests.FLAGS, LOCAL_LAYERS, "--pipeline-model-parallel-size 2 --eval-iters 0"
    flags += ("--position-embedding-type rope",)
    faults = [kill(1, "backward", 1)]
    job = guests.run_with_guests(tmp_path, *flags, gpus=4, transformer_engine=False, faults=faults)
    guests.check_like_stock(job, stock(*flags, ranks=4, script=SCRIPT), stages=2)
    assert job.run.steps[-1]["degrees"] == [[1, 1], [1]]


def vanish_before_first_all_to_all():
    """A patch: rank 1 closes its ports, and dies only once rank 0 tries to connect to them."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin, closed, connecting = StepCoordinator.step_begins, Path("closed"), Path("connecting")

    def beginning(steps, number):
        begin(steps, number)
        if number != STEP or steps._assignment.plan.generation > 1:
            return
        if dist.get_rank() == 1:
            torch.cuda.synchronize()
            dist.group.WORLD.abort()
            closed.touch()
            until(connecting.exists)
            os.kill(os.getpid(), signal.SIGKILL)
        until(closed.exists)
        tensors = torch.ones(2, 2, device="cuda")
        connecting.touch()
        dist.all_to_all_single(*tensors)

    StepCoordinator.step_begins = beginning


@pytest.mark.chaos
def test_a_rank_that_connects_to_a_lost_node_is_replaced_without_blame(stock, tmp_path):
    job = run_job(tmp_path, FLAGS, patches=[vanish_before_first_all_to_all])
    check_same_bits(job, stock(FLAGS, ranks=2))
    assert [it["device"] for it in job.entries("failure")] == ["node0/1"]
    assert "it was connecting to another rank" in str(job.entries("ranks_kept"))
    assert not job.entries("bans")


def disconnect_before_a_split():
    """A patch: rank 1 closes its connections, and rank 0 creates a group that it is not in."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin, idle = StepCoordinator.step_begins, Path("idle")

    def beginning(steps, number):
        if number == STEP and steps._assignment.plan.generation == 1:
            torch.cuda.synchronize()
            if dist.get_rank() == 0:
                idle.touch()
                dist.new_group([1])
            until(idle.exists)
            dist.group.WORLD.abort()
            until(lambda: steps._watch.interruption.has_come)
        begin(steps, number)

    StepCoordinator.step_begins = beginning


@pytest.mark.skipif(not IS_EAGER, reason="torch does not split groups from the world")
def test_a_rank_that_crashes_in_a_failed_split_is_replaced_without_blame(stock, tmp_path):
    job = run_job(tmp_path, FLAGS, patches=[disconnect_before_a_split])
    assert "Segmentation fault" in (tmp_path / "run/logs/node0-0.1.log").read_text()
    check_same_bits(job, stock(FLAGS, ranks=2))
    check_nobody_is_blamed(job)


@pytest.mark.chaos
def test_an_interleaved_pipeline_leaves_its_step_at_once(stock, tmp_path):
    flags = f"""{FLAGS} --num-layers 6 --global-batch-size 12 --pipeline-model-parallel-size 3
    --num-layers-per-virtual-pipeline-stage 1"""
    job = run_job(tmp_path, flags, gpus=3, faults=[kill(3, "forward", heal_at_step=0)])
    kept = 0 if IS_OLDEST_TORCH else 2
    check_in_place(job, stock(flags, ranks=3), kept=[kept])
    assert "did not leave its step" not in str(job.run.journal)


@pytest.mark.chaos
def test_a_hung_rank_is_named_and_the_other_stays(stock, tmp_path):
    settings = "health.progress_floor_seconds=10", "health.heartbeat_seconds=0.5"
    faults = [kill(STEP, "backward", 1, kind="stuck", heal_at_step=0)]
    job = run_job(tmp_path, FLAGS, faults=faults, settings=settings)
    check_in_place(job, stock(FLAGS, ranks=2), kept=[1])
    assert [it["device"] for it in job.entries("failure")] == ["node0/1"]
