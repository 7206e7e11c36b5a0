"""A job that cannot run guests drops the replicas that lost a GPU, and says why."""

import pytest
import torch

from tests.gpu.megatron_loop.guests import FLAGS, check_like_stock, degrees, run_with_guests
from tests.gpu.megatron_loop.jobs import kill
from tests.gpu.megatron_loop.test_fewer_replicas import SCRIPT

pytestmark = pytest.mark.chaos

JOB = f"{FLAGS} --tensor-model-parallel-size 2 --train-iters 3 --eval-iters 0"


class Mixer(torch.nn.Identity):
    """A module of the user's."""


def add_a_module():
    from everstep.trainer.megatron_loop.steps import Steps

    built = Steps.model_built

    def building(steps, state):
        state.model[0].module.decoder.mixer = Mixer()
        built(steps, state)

    Steps.model_built = building


def lack_memory_for_buffers():
    from everstep.ntp.sync.guest_link import AllAtOnce

    def allocate(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    AllAtOnce.__init__ = allocate


@pytest.mark.parametrize(
    ("patch", "reason", "planned"),
    [
        (add_a_module, "decoder.mixer is a Mixer", [[2, 2], [2]]),
        (lack_memory_for_buffers, "CUDA out of memory", [[2, 2], [2, 1], [2]]),
    ],
)
def test_the_replica_is_dropped_and_no_gpu_is_blamed(stock, tmp_path, patch, reason, planned):
    job = run_with_guests(tmp_path, JOB, gpus=4, faults=[kill(2, "forward", 1)], patches=[patch])
    (refusal,) = job.entries("guests_refused")
    assert reason in refusal["reason"]
    assert degrees(job) == planned
    assert len(job.entries("failure")) == 1
    check_like_stock(job, stock(JOB, ranks=4, script=SCRIPT, transformer_engine=True))
