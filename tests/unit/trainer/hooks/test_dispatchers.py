"""Which library dispatches a job's tokens, also where Megatron leaves that open until later."""

from argparse import Namespace

import pytest

from everstep.trainer.features.in_place.limits import why_not_in_place
from everstep.trainer.hooks.dispatchers import flex_backend, without_flex

TYPE, BACKEND, RANKS = (
    "moe_token_dispatcher_type",
    "moe_flex_dispatcher_backend",
    "expert_model_parallel_size",
)
UNSET = {
    "num_experts": 16,
    "tensor_model_parallel_size": 1,
    "expert_tensor_parallel_size": None,
    "moe_enable_deepep": False,
    RANKS: 16,
    TYPE: None,
    BACKEND: None,
}


@pytest.mark.parametrize(
    ("flags", "backend"),
    [
        ({}, "ncclep"),
        ({TYPE: "flex"}, "ncclep"),
        ({RANKS: 1, "tensor_model_parallel_size": 2}, "ncclep"),
        ({RANKS: 1}, ""),
        ({"num_experts": None}, ""),
        ({TYPE: "alltoall", BACKEND: "deepep"}, ""),
        ({BACKEND: "hybridep"}, "hybridep"),
        ({"moe_enable_deepep": True}, "deepep"),
    ],
)
def test_unset_flags_mean_nccl_ep_among_several_ranks(flags, backend):
    assert flex_backend(UNSET | flags) == backend


@pytest.mark.parametrize("flags", [{}, {RANKS: 1}, {TYPE: "flex", BACKEND: "ncclep"}])
def test_all_to_all_replaces_nccl_ep_and_its_settings(flags):
    given = UNSET | flags | {"moe_expert_rank_capacity_factor": 2.0}
    changed = given | without_flex(given)
    assert changed.keys() == given.keys()
    assert (changed[TYPE], changed[BACKEND]) == ("alltoall", "deepep")
    assert changed["moe_expert_rank_capacity_factor"] is None


def test_other_dispatchers_stay():
    assert not without_flex(UNSET | {TYPE: "allgather"})


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        ({}, ""),
        ({"moe_ncclep_zero_copy": True}, "--moe-ncclep-zero-copy registers"),
        ({"moe_megakernel_backend": "mok"}, "--moe-megakernel-backend has buffers"),
        ({"bridge": True}, "Bridge chooses the GPU"),
        ({BACKEND: "deepepv2"}, "deepepv2"),
        ({BACKEND: "deepep"}, "DeepEP across nodes"),
        ({BACKEND: "deepep", RANKS: 8}, ""),
    ],
)
def test_which_dispatchers_need_new_processes(flags, why):
    found = why_not_in_place(Namespace(**UNSET | flags))
    assert why in found and bool(found) == bool(why)
