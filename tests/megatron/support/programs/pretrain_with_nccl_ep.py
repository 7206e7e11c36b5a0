"""pretrain_numbered.py, with NCCL EP in float32, and with a rank capacity for unfused experts.

Megatron's flex dispatcher, its rank capacity and its repeat of a step that overflows are real.
"""

import runpy
from functools import partial
from pathlib import Path
from unittest.mock import patch

import megatron.training  # noqa: F401  # Before the patches, so that ranks can preload it.
import torch
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.moe import paged_stash, token_dispatcher
from torch.nn import functional
from transformer_engine.pytorch import ep

Manager = token_dispatcher._NCCLEPManager


def without_fused_experts(self, *, config, init=Manager.__init__, **rest):
    """Megatron wants fused experts for a fixed capacity, and the emulator has none."""
    with patch.object(config, "use_transformer_engine_op_fuser", True):
        init(self, config=config, **rest)
    self.alignment = 0


def validate(config, plain=TransformerConfig.__post_init__):
    """The paged stash asks for fused experts too."""
    with patch.object(config, "use_transformer_engine_op_fuser", config.moe_paged_stash):
        plain(config)


def without_unused_rows(self, tokens):
    used = int(self.tokens_per_expert.sum())
    return tokens[:used], self.dispatched_probs[:used]


def with_unused_rows(self, tokens):
    return functional.pad(tokens, (0, 0, 0, len(self.dispatched_probs) - len(tokens)))


TransformerConfig.__post_init__ = validate
# The stash follows the schedule, but copies nothing, since its kernels need Triton.
paged_stash.PagedStashManager.on_save_for_backward = lambda _, tensor: tensor
Manager.__init__ = without_fused_experts
Manager.get_permuted_hidden_states_by_experts = without_unused_rows
Manager.get_restored_hidden_states_by_experts = with_unused_rows
# The rounding of bfloat16 would hide a wrong gradient.
ep._require_bf16 = lambda *_: None
ep.EpBuffer = partial(ep.EpBuffer, payload_dtype=torch.float32)
runpy.run_path(str(Path(__file__).with_name("pretrain_numbered.py")), run_name="__main__")
