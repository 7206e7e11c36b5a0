"""NCCL allocates the buffers of a connection at its first use, outside of torch's cache."""

import pytest
import torch

from everstep.trainer.own_loop.step.training import Training
from tests.own_loop.cuda.jobs import KILLED_IN, check_lost_and_returned, kill, run_on_gpus
from tests.support.launcher import shape

pytestmark = pytest.mark.chaos

SMALL = "model.num_layers=1"


def set_gpu_memory(size):
    from everstep.trainer.emulator.driver import MEMORY

    MEMORY.total = size


def leave_no_memory():
    set_gpu_memory(0)


def test_nccl_running_out_of_memory_is_reported_as_that(tmp_path):
    run = run_on_gpus(tmp_path, (*shape(replicas=1), SMALL), [], patches=(leave_no_memory,))
    assert run.exit_code != 0
    assert "MemoryError: out of memory; the largest tensors" in run.output
    assert "NCCL could not allocate its buffers: Cuda failure 2 'out of memory'" in run.output


def fill_the_cache():
    """A patch: the activations of the step that fails, and the state that a recovery frees, leave
    all memory of the GPU in torch's cache."""
    size, begin_gradients, promote = 32 << 20, Training.begin_gradients, Training.promote
    set_gpu_memory(size)

    def begin(training, step):
        if step == KILLED_IN and training.current.plan.generation == 1:
            torch.empty(size, dtype=torch.uint8, device="cuda")
        begin_gradients(training, step)

    def switch(training):
        promote(training)
        torch.empty(size, dtype=torch.uint8, device="cuda")

    Training.begin_gradients, Training.promote = begin, switch


def test_a_recovery_makes_room_for_new_connections(tmp_path):
    settings = (*shape(tensor=2, replicas=2), SMALL)
    run = run_on_gpus(tmp_path, settings, [kill()], patches=(fill_the_cache,))
    assert run.exit_code == 0, run.output
    assert len(run.summary["failures"]) == 1, run.output
    check_lost_and_returned(run)
