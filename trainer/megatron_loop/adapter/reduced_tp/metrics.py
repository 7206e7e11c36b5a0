"""The small tensors that full-TP replicas and reduced-TP guest replicas exchange in every step.

A guest needs the model's buffers and the loss scale. The full-TP replicas need everything besides
gradients that Megatron sums over all replicas: token counts, tokens per expert, the lengths of
packed sequences, and the losses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn

from everstep.ntp.layout.boxes import Box
from everstep.ntp.padded.guest_link import Held
from everstep.ntp.padded.guest_routes import Block
from everstep.trainer.megatron_loop.base.errors import GuestUnfit

MOST_REPORTED: Final = 256
"""The maximum number of values that a loss function may report."""

Reports = list[dict[str, Tensor]]
"""The loss function's report for each microbatch: single values, or pairs of a sum and a count.
Only the last pipeline stage has reports."""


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
        """Return the buffers that this rank sends to reduced-TP replicas.

        Only one rank per pipeline stage sends any.
        """
        return [self.held] if self._is_giver else []

    def collect(self, loss_scale: Tensor) -> None:
        """Pack the loss scale and the model's buffers for sending to reduced-TP replicas."""
        if not self._is_giver:
            return
        tensors = [loss_scale, *(holder[key] for holder, key in self._places)]
        for part, tensor in zip(self.held.values.split(self._sizes), tensors, strict=True):
            part.copy_(tensor.reshape(-1))

    def distribute(self) -> Tensor:
        """Copy received buffers into a reduced-TP replica's model, and return the loss scale."""
        for router in self._routers:
            router._maintain_float32_expert_bias()
        _, *parts = self.held.values.split(self._sizes)
        for part, (holder, key) in zip(parts, self._places, strict=True):
            holder[key].view(-1).copy_(part)
        return self.held.values[:1].float()


class Sums:
    """A step's token counts and losses from reduced-TP guest replicas, summed over all senders.

    The sums go to the last data-parallel rank, which is the rank that logs. Megatron's own
    all-reduces then pass them to the other ranks.
    """

    def __init__(self, model: Sequence[nn.Module]) -> None:
        self._routers = _counting_routers(model)
        self._sizes = [router.local_tokens_per_expert.numel() for router in self._routers]
        self._experts = _vector("tokens of each expert", sum(self._sizes))
        self._losses = _vector("tokens and losses", 3 + 2 * MOST_REPORTED)
        tokens, self._lengths, reported = self._losses.values.tensor_split([1, 3])
        self._tokens, self._reported = tokens[0], reported.view(-1, 2)

    def given(self) -> list[Held]:
        """Return the token counts and losses that this rank sends to the full-size replicas.

        This rank belongs to a reduced-TP replica. Every TP rank sends its tokens per expert, but
        only TP rank 0 sends the other values, which are the same on all TP ranks.
        """
        tensor, data, _ = _ranks()
        blocks = [(self._experts, tensor or data), *[(self._losses, data)] * (tensor == 0)]
        return [Held(it.block._replace(is_duplicate=bool(rank)), it.values) for it, rank in blocks]

    def taken(self) -> list[Held]:
        """Return the tensors in which a full-TP rank receives reduced-TP replicas' metrics.

        The metrics are token counts and losses.
        """
        tensor, data, replicas = _ranks()
        return [self._losses, *[self._experts] * (tensor == 0)] if data == replicas - 1 else []

    def clear(self) -> None:
        """Reset the summed token counts and losses for a new step."""
        self._experts.values.zero_()
        self._losses.values.zero_()

    def keep_counts(self, tokens: Tensor | None) -> None:
        """Store a reduced-TP replica's token counts, before gradient finalization resets them."""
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
        """Add reduced-TP replicas' token counts to this rank's, before Megatron's all-reduce."""
        if tokens is not None:
            tokens += self._tokens.to(tokens.dtype)
        if (lengths := _lengths_of_documents()) is not None:
            lengths += self._lengths
        for router, part in zip(
            self._routers, self._experts.values.split(self._sizes), strict=True
        ):
            router.local_tokens_per_expert += part.to(router.local_tokens_per_expert.dtype)

    def keep_losses(self, reports: Reports, microbatches: int) -> None:
        """Store a reduced-TP replica's losses. Scalar losses are means over its `microbatches`."""
        for name, sums in self._by_name(reports):
            values = torch.stack([report[name].reshape(-1) for report in reports]).double()
            if values.shape[1] == 2:
                sums.copy_(values.sum(dim=0))
            else:
                sums[0] = values.mean() * microbatches / _ranks()[2]

    def add_losses(self, reports: Reports, own: int, microbatches: int) -> None:
        """Add the losses of reduced-TP guest replicas to Megatron's loss dicts (`reports`).

        The replicas at full TP ran `own` of the step's `microbatches`.
        """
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
    """Return the sum of document lengths and of their squares, from which Megatron counts FLOPs."""
    from megatron.training import training

    lengths: Tensor | None = getattr(training, "_seqlen_stats_in_iteration", None)
    return lengths


def _counting_routers(model: Sequence[nn.Module]) -> list[Any]:
    modules = (module for chunk in model for module in chunk.modules())
    return [m for m in modules if getattr(m, "local_tokens_per_expert", None) is not None]


def _ranks() -> tuple[int, int, int]:
    """Return the tensor-parallel rank, the data-parallel rank, and the data-parallel size."""
    from megatron.core import parallel_state

    replicas = parallel_state.get_data_parallel_group(with_context_parallel=True)
    return parallel_state.get_tensor_model_parallel_rank(), replicas.rank(), replicas.size()
