"""The ranks that stay together, as they follow from a script's flags and a job's settings."""

from argparse import Namespace

import pytest

from everstep.trainer.adapter.nvlink_neighbors import neighbor_settings
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.flags import (
    job_settings,
    without_hooks,
)
from everstep.trainer.model.job_shape import job_shape

MOE = {
    "tensor_model_parallel_size": 2,
    "num_experts": 256,
    "expert_tensor_parallel_size": 1,
    "expert_model_parallel_size": 64,
}
FLEX = {"moe_token_dispatcher_type": "flex"}
HYBRID = FLEX | {"moe_flex_dispatcher_backend": "hybridep"}
UNSET = {"moe_token_dispatcher_type": None, "moe_flex_dispatcher_backend": None}


@pytest.mark.parametrize(
    ("flags", "environment", "expected"),
    [
        ({}, {}, ()),
        ({"tp_comm_overlap": True}, {}, (2, False)),
        (FLEX, {}, (8, True)),
        (FLEX | {"num_experts": None}, {}, ()),
        (
            FLEX | {"expert_model_parallel_size": 2, "expert_tensor_parallel_size": None},
            {},
            (4, True),
        ),
        (UNSET, {}, (64, False)),
        (HYBRID, {}, (64, False)),
        (HYBRID, {"NVLINK_DOMAIN_SIZE": "72"}, (64, False)),
        (HYBRID, {"NVLINK_DOMAIN_SIZE": "many"}, (64, False)),
        (HYBRID, {"NUM_OF_HYBRID_EP_RANKS_PER_NVLINK_DOMAIN": "16"}, (16, False)),
    ],
)
def test_neighbors_follow_from_the_communication_libraries(flags, environment, expected):
    assert tuple(neighbor_settings(Namespace(**MOE | flags), environment).values()) == expected


@pytest.mark.parametrize(
    ("ranks", "across", "given", "neighbors"),
    [(16, None, 0, 8), (20, None, 0, 4), (23, None, 0, 0), (16, True, 0, 0), (16, True, 2, 2)],
)
def test_a_command_without_hooks_moves_by_whole_nodes(ranks, across, given, neighbors):
    script = Script("/train.py", (), ranks)
    settings = job_settings(script, without_hooks(script, "it has its own loop"))
    settings["cluster"] = {"nodes": 3, "spare_devices": 24 - ranks, "tensor_across_nodes": across}
    settings["megatron"]["neighbors"] = given
    shape = job_shape(RunConfig.model_validate(settings))
    assert (shape.megatron.neighbors, shape.rules.tensor_across_nodes) == (neighbors, bool(across))
