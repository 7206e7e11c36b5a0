"""The planner's estimates, against what `benchmarks.guest_cost` has counted in real guests."""

from dataclasses import replace

import pytest
from megatron_stage import shape_of
from small_model import small_model

from benchmarks.guest_cost import JOBS, Cost, estimated
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.ntp.padded.padding import Sizes

COUNTED = {
    "tp8": (GuestSize(1, 7, 1), Cost(1.489, 1.944e6)),
    "tp4-bf16-gradients": (GuestSize(1, 3, 1), Cost(1.469, 2.749e6)),
    "tp4-cp2": (GuestSize(2, 3, 1), Cost(1.461, 4.113e6)),
    "pp4": (GuestSize(1, 1, 3), Cost(1.205, 4.294e6)),
}


def model_of(job):
    given = job.sizes
    projections = 2 * given["hidden_size"] * 8
    sizes = Sizes(
        tensor=job.tensor,
        heads=given["num_attention_heads"],
        query_groups=given["num_query_groups"],
        ffn=given["ffn_hidden_size"],
        sequence=given["seq_length"],
        context=job.context,
    )
    return replace(
        small_model(job.tensor, given["num_layers"]),
        sizes=sizes,
        hidden=given["hidden_size"],
        vocabulary=given["vocab_size"],
        sequence=given["seq_length"],
        head_channels=8,
        head_parameters=projections,
        group_parameters=projections,
        mlp_matrices=3,
        untied_output=True,
        gradient_bytes=job.gradient_bytes,
    )


@pytest.mark.parametrize("name", JOBS)
def test_estimated_flops_and_bytes_are_close_to_the_counts(name):
    job = JOBS[name]
    guest, count = COUNTED[name]
    rules = {"context": job.context, "replicas_together": job.context, "model": model_of(job)}
    shape = shape_of(job.tensor, job.stages, 2 * job.context, **rules)
    assert estimated(shape, guest) == pytest.approx(count, rel=0.05)
