"""A small model with Mamba and gated delta net layers."""

from tests.megatron.support import PROGRAMS

SCRIPT = PROGRAMS / "pretrain_hybrid_layers.py"
LAYERS = """--hybrid-layer-pattern MG*- --num-layers 4 --position-embedding-type none
--spec megatron.core.models.hybrid.hybrid_layer_specs hybrid_stack_spec --normalization RMSNorm
--swiglu --disable-bias-linear --mamba-state-dim 8 --mamba-head-dim 8 --mamba-num-groups 2
--linear-key-head-dim 8 --linear-value-head-dim 8 --linear-num-key-heads 2
--linear-num-value-heads 4"""
