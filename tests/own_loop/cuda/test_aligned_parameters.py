"""Uneven shards of biases must not misalign the weights that follow them in a flat buffer."""

import pytest

from everstep.ntp.uneven.model import local_shards
from everstep.trainer.own_loop.step import worker_life
from tests.emulator.forking import call
from tests.own_loop.cuda.jobs import check_lost_and_returned, kill, run_on_gpus, run_on_one_cpu
from tests.own_loop.cuda.one_rank import first_rank, job_with_metadata, losses_of
from tests.own_loop.jobs.checks import check_like_calm
from tests.support.launcher import shape

pytestmark = pytest.mark.chaos

# A KV group has 3 * 4 biases. The two groups of a rank at TP4 fill 48 bytes, but the three of rank
# 0 at TP3 fill 72.
GROUPED_EXPERTS = {
    "num_layers": 1,
    "hidden_size": 32,
    "num_attention_heads": 8,
    "num_query_groups": 8,
    "add_bias_linear": True,
    "num_moe_experts": 4,
    "moe_ffn_hidden_size": 8,
    "megatron": {"moe_grouped_gemm": True},
}
# Biases of attention and of experts have odd sizes, so every kind of buffer has padding.
PADDED_JOB = (
    *shape(tensor=2, replicas=2, expert=4),
    "model.num_layers=1",
    "model.hidden_size=12",
    "model.num_attention_heads=2",
    "model.num_query_groups=2",
    "model.add_bias_linear=true",
    "model.num_moe_experts=4",
    "model.moe_ffn_hidden_size=5",
)
# These compare sums over whole buffers, so they notice padding that is not zero.
DIGESTS = ("sdc.every_steps=1", "sdc.check_reduced=true")


def train_at_tp3(job):
    model = first_rank(*job, tensor=4, active=(0, 1, 2))
    losses_of(model).sum().backward()
    return [
        name
        for name, each in model.named_parameters()
        if each.data_ptr() % 16 or each.main_grad.data_ptr() % 16
    ]


def test_grouped_gemm_runs_after_a_tp_reduction_and_no_parameter_is_misaligned():
    assert call(train_at_tp3, job_with_metadata(GROUPED_EXPERTS)) == []


def leave_two_workers_unpadded():
    """A patch: one worker of each replica has state without padding."""
    take_device = worker_life.take_device

    def take(device, config):
        if device.index in (0, 3):
            local_shards.ALIGNMENT = 1
        return take_device(device, config)

    worker_life.take_device = take


def test_the_padding_of_the_state_is_in_no_message_and_no_digest(tmp_path):
    patches = (leave_two_workers_unpadded,)
    run = run_on_gpus(tmp_path / "gpus", (*PADDED_JOB, *DIGESTS), [kill()], patches=patches)
    check_like_calm(run, run_on_one_cpu(tmp_path / "cpu", PADDED_JOB), 1e-9, failures=1)
    check_lost_and_returned(run)
    assert not run.summary["anomalies"]
