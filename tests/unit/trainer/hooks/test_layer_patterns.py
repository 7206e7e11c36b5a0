"""The layer pattern of a HybridModel decides whether it has guests, and where their stages end."""

from argparse import Namespace

import pytest

from everstep.trainer.features.reduced_tp.guest_model.limits import why_no_guests, why_same_stages
from everstep.trainer.features.reduced_tp.guest_model.pipeline import pipeline_flags


@pytest.mark.parametrize("pattern", ["*-*-", "*-|*E/*E", "+-+E"])
def test_attention_mlp_and_moe_layers_allow_guests(pattern):
    assert why_no_guests(Namespace(hybrid_layer_pattern=pattern)) == ""


@pytest.mark.parametrize("flag", ["hybrid_layer_pattern", "hybrid_override_pattern"])
@pytest.mark.parametrize(
    ("pattern", "layer"),
    [("*-|M-", "Mamba layer (M)"), ("*-/G-", "delta net layer (G)"), ("*Z", "unknown layer (Z)")],
)
def test_any_other_layer_is_named(flag, pattern, layer):
    assert layer in why_no_guests(Namespace(**{flag: pattern}))


@pytest.mark.parametrize(
    ("pattern", "stages", "chunks", "expected"),
    [
        ("*-|*E", 1, 1, "*-*E"),
        ("*-*-*-", 2, 1, "*-*-|*-"),
        ("*|-*|E*", 2, 1, "*-|*E*"),
        ("*-|*E|*E|*E/*E/*E", 2, 1, "*-*E*E|*E/*E/*E"),
        ("*-*-*-*-/*-/*-", 2, 3, "*|-*|-*|-|*|-/*-/*-"),
        ("*-|*|E|*|E|-", 2, 2, "*-|*E|*E|-"),
    ],
)
def test_fewer_stages_keep_every_layer_in_order(pattern, stages, chunks, expected):
    args = Namespace(hybrid_layer_pattern=pattern)
    assert pipeline_flags(args, stages, chunks) == {"hybrid_layer_pattern": expected}


def test_a_decoder_of_only_attention_keeps_its_stages():
    assert "no MLP or MoE" in why_same_stages(Namespace(hybrid_layer_pattern="*|*/*E"))
