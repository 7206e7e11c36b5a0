"""pretrain_numbered.py, with all-to-alls in place of NCCL EP's kernels.

Megatron's flex dispatcher, its rank capacity and its repeat of a step that overflows are real.
"""

import runpy
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import megatron.training  # noqa: F401  # Before the patches, so that ranks can preload it.
import torch
from megatron.core.tensor_parallel import all_to_all
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.moe import paged_stash, token_dispatcher

context = {}


def bootstrap(group, **_):
    assert context.setdefault("group", group) is group, "NCCL EP stays with its first group"


def dispatch(buffer, tokens, experts, weights, **_):
    group, local = context["group"], buffer.num_local_experts
    order = experts.flatten().argsort(stable=True)
    sent = torch.bincount(experts.flatten(), minlength=local * group.size())
    received = all_to_all(group, sent).view(-1, local)
    buffer.splits = received.sum(1).tolist(), sent.view(-1, local).sum(1).tolist()
    owners = torch.arange(local, device="cuda").repeat(group.size())
    buffer.by_expert = owners.repeat_interleave(received.flatten()).argsort(stable=True)
    buffer.order, buffer.total_recv_tokens = order, received.sum().view(1)
    tokens, weights = (
        all_to_all(group, it, *buffer.splits)[buffer.by_expert]
        for it in (tokens[order // buffer.top_k], weights.flatten()[order])
    )
    if capacity := buffer.recv_capacity_per_rank:
        weights = weights * (torch.arange(len(weights), device="cuda") < capacity)
    return tokens, received.sum(0), weights


def combine(buffer, tokens, num_local_tokens, **_):
    back = all_to_all(context["group"], tokens[buffer.by_expert.argsort()], *buffer.splits[::-1])
    return back[buffer.order.argsort()].view(num_local_tokens, buffer.top_k, -1).sum(1)


def without_fused_experts(self, *, config, init=token_dispatcher._NCCLEPManager.__init__, **rest):
    """The real kernels need fused experts for a fixed capacity, and the emulator has none."""
    with patch.object(config, "use_transformer_engine_op_fuser", True):
        init(self, config=config, **rest)


def validate(config, plain=TransformerConfig.__post_init__):
    """The paged stash asks for fused experts too."""
    with patch.object(config, "use_transformer_engine_op_fuser", config.moe_paged_stash):
        plain(config)


TransformerConfig.__post_init__ = validate
# The stash follows the schedule, but copies nothing, since its kernels need Triton.
paged_stash.PagedStashManager.on_save_for_backward = lambda _, tensor: tensor
token_dispatcher._NCCLEPManager.__init__ = without_fused_experts
vars(token_dispatcher).update(
    ensure_nccl_ep_bootstrapped=bootstrap,
    is_nccl_ep_bootstrapped=lambda: bool(context),
    nccl_ep_finalize=context.clear,
    new_nccl_ep_buffer=SimpleNamespace,
    nccl_ep_dispatch=dispatch,
    nccl_ep_combine=combine,
)
runpy.run_path(str(Path(__file__).with_name("pretrain_numbered.py")), run_name="__main__")
