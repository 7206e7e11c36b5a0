"""The small tensors that travel between the whole replicas and a guest in every step.

A guest needs the buffers of the model and the loss scale. The whole replicas need what Megatron
sums over all replicas besides gradients: the tokens, the tokens of each expert, the lengths of
packed sequences, and the losses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn

from everstep.ntp.layout.guest_routes import Block, Box
from everstep.ntp.sync.guest_link import Held
from everstep.trainer.megatron_loop.errors import GuestUnfit

PRIVATE = (
    "megatron.core.transformer.moe.router:TopKRouter._maintain_float32_expert_bias",
    "megatron.core.transformer.moe.router:TopKRouter.local_tokens_per_expert",
    "megatron.training.training:_seqlen_stats_in_iteration",
)
MOST_REPORTED: Final = 256
"""So many values may a loss function report."""

Reports = list[dict[str, Tensor]]
"""What the loss function has reported of each microbatch: single values, or pairs of a sum and a
count. Only the last pipeline stage has any."""


class Buffers:
    """The loss scale and the persistent buffers of the `model`, such as the expert bias."""

    def __init__(self, model: Sequence[nn.Module]) -> None:
        self._routers = _counting_routers(model)
        self._is_giver = _ranks()[:2] == (0, 0)
        self._places: list[tuple[dict[str, Any], str]] = [
            (module._buffers, key)
            for chunk in model
            for module in chunk.modules()
            for key, buffer in module._buffers.items()
            if buffer is not None and key not in module._non_persistent_buffers_set
        ]
        self._sizes = [1, *(holder[key].numel() for holder, key in self._places)]
        self.held = _vector("loss scale and buffers", sum(self._sizes))

    def given(self) -> list[Held]:
        """Those of a whole rank. All ranks of a stage have the same, so the first one gives."""
        return [self.held] if self._is_giver else []

    def collect(self, loss_scale: Tensor) -> None:
        """On a whole rank, before they are sent."""
        if not self._is_giver:
            return
        tensors = [loss_scale, *(holder[key] for holder, key in self._places)]
        for part, tensor in zip(self.held.values.split(self._sizes), tensors, strict=True):
            part.copy_(tensor.reshape(-1))

    def distribute(self) -> Tensor:
        """On a guest's rank, when they have arrived; returns the loss scale."""
        for router in self._routers:
            router._maintain_float32_expert_bias()
        _, *parts = self.held.values.split(self._sizes)
        for part, (holder, key) in zip(parts, self._places, strict=True):
            holder[key].view(-1).copy_(part)
        return self.held.values[:1].float()


class Sums:
    """What the ranks of guests have counted in a step. Each block is the sum of all that give it.

    It goes to the last data-parallel rank, which is the one that logs. From there Megatron's own
    all-reduces take it to the others.
    """

    def __init__(self, model: Sequence[nn.Module]) -> None:
        self._routers = _counting_routers(model)
        self._sizes = [router.local_tokens_per_expert.numel() for router in self._routers]
        self._experts = _vector("tokens of each expert", sum(self._sizes))
        self._losses = _vector("tokens and losses", 3 + 2 * MOST_REPORTED)
        tokens, self._lengths, reported = self._losses.values.tensor_split([1, 3])
        self._tokens, self._reported = tokens[0], reported.view(-1, 2)

    def given(self) -> list[Held]:
        """Those of a guest's rank. Tensor-parallel ranks have equal losses, but other experts."""
        tensor, data, _ = _ranks()
        blocks = [(self._experts, tensor or data), *[(self._losses, data)] * (tensor == 0)]
        return [Held(it.block._replace(is_further=bool(rank)), it.values) for it, rank in blocks]

    def taken(self) -> list[Held]:
        """Those of a whole rank."""
        tensor, data, replicas = _ranks()
        return [self._losses, *[self._experts] * (tensor == 0)] if data == replicas - 1 else []

    def clear(self) -> None:
        """Begin a step."""
        self._experts.values.zero_()
        self._losses.values.zero_()

    def keep_counts(self, tokens: Tensor | None) -> None:
        """On a guest's rank, before Megatron finalizes the gradients and resets the counts."""
        if tokens is not None:
            self._tokens.copy_(tokens)
        if (lengths := _lengths_of_documents()) is not None:
            self._lengths.copy_(lengths)
            lengths.zero_()
        for router, part in zip(
            self._routers, self._experts.values.split(self._sizes), strict=True
        ):
            part.copy_(router.local_tokens_per_expert)

    def add_counts(self, tokens: Tensor | None) -> None:
        """On a whole rank, before Megatron sums them over its replicas."""
        if tokens is not None:
            tokens += self._tokens.to(tokens.dtype)
        if (lengths := _lengths_of_documents()) is not None:
            lengths += self._lengths
        for router, part in zip(
            self._routers, self._experts.values.split(self._sizes), strict=True
        ):
            router.local_tokens_per_expert += part.to(router.local_tokens_per_expert.dtype)

    def keep_losses(self, reports: Reports, microbatches: int) -> None:
        """On a guest's rank. Single values are means over the guest's `microbatches`."""
        for name, sums in self._by_name(reports):
            values = torch.stack([report[name].reshape(-1) for report in reports]).double()
            if values.shape[1] == 2:
                sums.copy_(values.sum(dim=0))
            else:
                sums[0] = values.mean() * microbatches / _ranks()[2]

    def add_losses(self, reports: Reports, own: int, microbatches: int) -> None:
        """On a whole rank, whose world has computed so many of the step's `microbatches`."""
        for name, sums in self._by_name(reports) if self.taken() else ():
            if (first := reports[0][name]).numel() == 2:
                reports[0][name] = first + sums.to(first.dtype)
                continue
            for report in reports:
                mean = (report[name] * own + sums[0]) / microbatches
                report[name] = mean.to(report[name].dtype)

    def _by_name(self, reports: Reports) -> list[tuple[str, Tensor]]:
        names = sorted(reports[0]) if reports else []
        if "_samples_seen" in names:
            raise GuestUnfit("the loss function counts the samples of a step, in _samples_seen")
        if len(names) > MOST_REPORTED:
            raise GuestUnfit(f"the loss function reports more than {MOST_REPORTED} values")
        return list(zip(names, self._reported, strict=False))


def _vector(name: str, size: int) -> Held:
    values = torch.zeros(size, dtype=torch.float64, device="cuda")
    return Held(Block(f"{size} {name}", Box((0,), (size,)), (size,)), values)


def _lengths_of_documents() -> Tensor | None:
    """Their sum and that of their squares, by which Megatron counts the FLOPs of a step."""
    from megatron.training import training

    lengths: Tensor | None = training._seqlen_stats_in_iteration
    return lengths


def _counting_routers(model: Sequence[nn.Module]) -> list[Any]:
    modules = (module for chunk in model for module in chunk.modules())
    return [each for each in modules if getattr(each, "local_tokens_per_expert", None) is not None]


def _ranks() -> tuple[int, int, int]:
    """This tensor-parallel rank, this data-parallel rank, and the number of the latter."""
    from megatron.core import parallel_state

    replicas = parallel_state.get_data_parallel_group(with_context_parallel=True)
    return parallel_state.get_tensor_model_parallel_rank(), replicas.rank(), replicas.size()
