"""Lets a job start after its last step, to save the checkpoint that it still owes."""

from __future__ import annotations

from pkgutil import resolve_name

from everstep.trainer.megatron_loop.adapter.wrapping import Call, around

PRIVATE = (
    "megatron.training.datasets.data_samplers:MegatronPretrainingSampler",
    "megatron.bridge.data.samplers:MegatronPretrainingSampler",
)


def allow_finished_data(*, is_bridge: bool) -> None:
    """Make the sampler accept a data set with no samples left, and yield nothing."""

    def create(call: Call) -> None:
        given = call.arguments
        if (consumed := given["consumed_samples"]) == given["total_samples"]:
            given["consumed_samples"] = 0
        call()
        given["self"].consumed_samples = consumed

    megatrons, bridges = PRIVATE
    around(resolve_name(bridges if is_bridge else megatrons), "__init__", create)
