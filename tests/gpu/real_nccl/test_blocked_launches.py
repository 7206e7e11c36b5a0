"""A survivor whose queue of launches has filled up behind a dead peer still keeps its process."""

import ctypes
import os
import signal
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from tests.e2e.torchrun.jobs import until
from tests.gpu.real_nccl.bare_ranks import IS_OLDEST_TORCH
from tests.gpu.real_nccl.job_flags import FLAGS
from tests.megatron.support.jobs import check_in_place, run_job

STEP = 4


def block_behind_a_dead_peer(library):
    """A patch: rank 0 launches two collectives and 3,000 kernels, and rank 1 dies instead."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin, waiting = StepCoordinator.step_begins, Path("waiting")

    def beginning(steps, number):
        from megatron.core import parallel_state

        begin(steps, number)
        if number != STEP or steps._assignment.plan.generation > 1:
            return
        if dist.get_rank() == 1:
            until(waiting.exists)
            os.kill(os.getpid(), signal.SIGKILL)
        value = torch.ones(1, device="cuda")
        for group in parallel_state.get_data_parallel_group(with_context_parallel=True), None:
            dist.all_reduce(value, group=group)
        launch = library(None).cudaMemsetAsync
        for count in range(3000):
            launch(ctypes.c_void_p(value.data_ptr()), 0, ctypes.c_size_t(4), None)
            if count == 1000:
                waiting.touch()

    StepCoordinator.step_begins = beginning


@pytest.mark.skipif(IS_OLDEST_TORCH, reason="NCCL cannot revoke a communicator")
def test_the_worker_frees_a_rank_that_is_blocked_with_the_gil(stock, tmp_path):
    job = run_job(tmp_path, FLAGS, patches=[partial(block_behind_a_dead_peer, ctypes.PyDLL)])
    check_in_place(job, stock(FLAGS, ranks=2), kept=[1])
    assert [it["device"] for it in job.entries("failure")] == ["node0/1"]


@pytest.mark.chaos
def test_a_rank_that_is_blocked_without_the_gil_frees_itself(stock, tmp_path):
    job = run_job(tmp_path, FLAGS, patches=[partial(block_behind_a_dead_peer, ctypes.CDLL)])
    check_in_place(job, stock(FLAGS, ranks=2), kept=[1])
