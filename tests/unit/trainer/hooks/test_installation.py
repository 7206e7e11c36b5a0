"""Switches and variables are supplied only where Megatron would stop without them."""

import sys
from argparse import Namespace

import pytest

from everstep.trainer.hooks import installation


@pytest.mark.parametrize("has_kernel", [False, True])
def test_a_fusion_is_switched_off_only_without_its_kernel(monkeypatch, has_kernel):
    kernel = object() if has_kernel else None
    monkeypatch.setitem(sys.modules, "fused_weight_gradient_mlp_cuda", kernel)
    notes = installation.switch_off_fusions(args := Namespace(gradient_accumulation_fusion=True))
    assert vars(args) == {"gradient_accumulation_fusion": has_kernel}
    assert ("--no-gradient-accumulation-fusion: Set" in "".join(notes)) is not has_kernel


@pytest.mark.parametrize(
    ("flags", "capability", "given", "is_set"),
    [
        ({}, 9, "", True),
        ({}, 9, "8", False),
        ({}, 10, "", False),
        ({"use_megatron_fsdp": True}, 9, "", False),
        ({"tensor_model_parallel_size": 1}, 9, "", False),
    ],
)
def test_connections_are_set_only_if_required_and_unset(
    monkeypatch, flags, capability, given, is_set
):
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", given)
    args = Namespace(**{"tensor_model_parallel_size": 2, "context_parallel_size": 1} | flags)
    assert bool(installation.missing_variables(args, capability)) is is_set
