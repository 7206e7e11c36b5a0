"""A job that cannot run guests drops the replicas that lost a GPU, and says why."""

import pytest
import torch

from tests.megatron.support.flags import TP3
from tests.megatron.support.guests import FLAGS, check_like_stock, degrees, run_with_guests
from tests.megatron.support.jobs import kill
from tests.megatron.support.numbered import FORKED, SCRIPT

pytestmark = pytest.mark.chaos

JOB = f"{FLAGS} --tensor-model-parallel-size 2 --train-iters 3 --eval-iters 0"


class Mixer(torch.nn.Identity):
    """A layer that a fork has added to Megatron's package."""

    __module__ = "megatron.core.transformer.mlp"


def add_a_module():
    from everstep.trainer.rank.steps import StepCoordinator

    built = StepCoordinator.model_built

    def building(steps, state):
        state.model[0].module.decoder.mixer = Mixer()
        built(steps, state)

    StepCoordinator.model_built = building


def lack_memory_for_buffers():
    from everstep.ntp.padded.guest_link import AllAtOnce

    def allocate(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    AllAtOnce.__init__ = allocate


@pytest.mark.parametrize(
    ("patch", "reason", "planned"),
    [
        (add_a_module, "decoder.mixer is a Mixer", [[2, 2], [2]]),
        (lack_memory_for_buffers, "CUDA out of memory", [[2, 2], [2, 1], [2, 1], [2]]),
    ],
)
def test_the_replica_is_dropped_and_no_gpu_is_blamed(stock, tmp_path, patch, reason, planned):
    """Guests that fail in place are tried once more, in new processes."""
    job = run_with_guests(tmp_path, JOB, gpus=4, faults=[kill(2, "forward", 1)], patches=[patch])
    (refusal,) = job.entries("guests_refused")
    assert reason in refusal["reason"]
    assert degrees(job) == planned
    assert len(job.entries("failure")) == 1
    check_like_stock(job, stock(JOB, ranks=4, script=SCRIPT, transformer_engine=True))


@pytest.mark.parametrize(
    ("habit", "reason"),
    [
        ("label_smoothing", "cross entropy would count"),
        ("z_loss_in_model", "uses its logits outside compute_language_model_loss"),
    ],
)
def test_a_loss_that_would_see_padded_logits_gets_no_guest_in_bfloat16(tmp_path, habit, reason):
    flags, faults = f"{JOB} {TP3} --bf16 --habit={habit}", [kill(1, "forward", 1)]
    settings = ["megatron.recovery=restart"]
    job = run_with_guests(tmp_path, flags, gpus=6, faults=faults, script=FORKED, settings=settings)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert reason in job.entries("guests_refused")[0]["reason"]
    assert degrees(job) == [[3, 3], [3, 2], [3]]
    assert job.entries("plan")[1]["generation"] not in {it["generation"] for it in job.run.steps}


@pytest.mark.parametrize(
    ("habit", "reason"),
    [
        ("swapped_function", "changed megatron.training.training.penalty"),
        ("imported_schedule", "train_step"),
    ],
)
def test_a_loop_that_guests_would_not_follow_gets_none(stock, tmp_path, habit, reason):
    # The faults of the passes fire in the schedule, which one of these scripts ignores.
    flags, faults = f"{JOB} --train-iters 6 --habit={habit}", [kill(1, "optimizer", 1)]
    # On GPUs this slow, the planner chooses a guest without being told to.
    settings = "megatron.damaged_replicas=auto", "model.peak_flops=1e6"
    job = run_with_guests(tmp_path, flags, gpus=4, faults=faults, script=FORKED, settings=settings)
    assert reason in job.entries("guests_refused")[0]["reason"]
    assert degrees(job)[-1] == [2]
    check_like_stock(job, stock(flags, ranks=4, script=FORKED, transformer_engine=True))
