"""The small tensors that full-TP replicas and reduced-TP guest replicas exchange in every step.

A guest needs the model's buffers and the loss scale. The full-TP replicas need everything besides
gradients that Megatron sums over all replicas: token counts, tokens per expert, the lengths of
packed sequences, and the losses.

What belongs to a layer is named after it, because a guest may have it in another pipeline stage.
The rest comes from the last stage if the link `spans_stages`, and otherwise from each stage.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn

from everstep.ntp.layout.boxes import Box
from everstep.ntp.padded.guest_link import Held
from everstep.ntp.padded.guest_routes import Block
from everstep.trainer.base.errors import GuestUnfit

MAX_REPORTED: Final = 256
"""The maximum number of values that a loss function may report."""

Reports = list[dict[str, Tensor]]
"""The loss function's report for each microbatch: single values, or pairs of a sum and a count.
Only the last pipeline stage has reports."""


class Buffers:
    """The loss scale and the persistent buffers of the `model`, such as the expert bias."""

    def __init__(self, model: Sequence[nn.Module], *, spans_stages: bool) -> None:
        self._routers = _counting_routers(model).values()
        self._is_giver = _ranks()[:2] == (0, 0)
        self._gives_scale = _speaks(spans_stages)
        places: dict[str, tuple[dict[str, Any], str]] = {
            f"{name}.{key}": (module._buffers, key)
            for name, module in named_modules(model)
            for key, buffer in module._buffers.items()
            if buffer is not None and key not in module._non_persistent_buffers_set
        }
        sizes = {name: holder[key].numel() for name, (holder, key) in places.items()}
        self._places = list(places.values())
        _, self.held = _vectors({"loss scale": 1, **sizes})

    def given(self) -> list[Held]:
        """Return the buffers that this rank sends to guests. One rank per stage sends any."""
        if not self._is_giver:
            return []
        return self.held if self._gives_scale else self.held[1:]

    def collect(self, loss_scale: Tensor) -> None:
        """Pack the loss scale and the model's buffers for sending to guests."""
        if not self._is_giver:
            return
        tensors = [loss_scale, *(holder[key] for holder, key in self._places)]
        for part, tensor in zip(self.held, tensors, strict=True):
            part.values.copy_(tensor.reshape(-1))

    def distribute(self) -> Tensor:
        """Copy received buffers into a guest's model, and return the loss scale."""
        for router in self._routers:
            router._maintain_float32_expert_bias()
        scale, *parts = self.held
        for part, (holder, key) in zip(parts, self._places, strict=True):
            holder[key].view(-1).copy_(part.values)
        return scale.values.float()


class Sums:
    """A step's token counts and losses from reduced-TP guest replicas, summed over all senders.

    The sums go to the last data-parallel rank, which is the rank that logs. Megatron's own
    all-reduces then pass them to the other ranks.
    """

    def __init__(self, model: Sequence[nn.Module], *, spans_stages: bool) -> None:
        routers = _counting_routers(model)
        self._routers = routers.values()
        self._gives_losses = _speaks(spans_stages)
        sizes = {name: router.local_tokens_per_expert.numel() for name, router in routers.items()}
        self._all, parts = _vectors({"tokens and losses": 3 + 2 * MAX_REPORTED, **sizes})
        self._losses = parts[0]
        self._experts = parts[1:]
        tokens, self._lengths, reported = self._losses.values.tensor_split([1, 3])
        self._tokens = tokens[0]
        self._reported = reported.view(-1, 2)

    def given(self) -> list[Held]:
        """Return the token counts and losses that this rank sends to the full-size replicas.

        This rank belongs to a reduced-TP replica. Every TP rank sends its tokens per expert, but
        only TP rank 0 sends the other values, which are the same on all TP ranks.
        """
        tensor, data, _ = _ranks()
        blocks = [(counts, tensor or data) for counts in self._experts]
        if tensor == 0 and self._gives_losses:
            blocks.append((self._losses, data))
        return [Held(it.block._replace(is_duplicate=bool(rank)), it.values) for it, rank in blocks]

    def taken(self) -> list[Held]:
        """Return the tensors in which a full-TP rank receives reduced-TP replicas' metrics.

        The metrics are token counts and losses.
        """
        tensor, data, replicas = _ranks()
        if data != replicas - 1:
            return []
        return [self._losses, *self._experts] if tensor == 0 else [self._losses]

    def clear(self) -> None:
        """Reset the summed token counts and losses for a new step."""
        self._all.zero_()

    def keep_counts(self, tokens: Tensor | None) -> None:
        """Store a reduced-TP replica's token counts, before gradient finalization resets them."""
        if tokens is not None:
            self._tokens.copy_(tokens)
        if (lengths := _lengths_of_documents()) is not None:
            self._lengths.copy_(lengths)
            lengths.zero_()
        for router, part in zip(self._routers, self._experts, strict=True):
            part.values.copy_(router.local_tokens_per_expert)

    def add_counts(self, tokens: Tensor | None) -> None:
        """Add reduced-TP replicas' token counts to this rank's, before Megatron's all-reduce."""
        if tokens is not None:
            tokens += self._tokens.to(tokens.dtype)
        if (lengths := _lengths_of_documents()) is not None:
            lengths += self._lengths
        for router, part in zip(self._routers, self._experts, strict=True):
            router.local_tokens_per_expert += part.values.to(router.local_tokens_per_expert.dtype)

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
        if len(names) > MAX_REPORTED:
            raise GuestUnfit(f"the loss function reports more than {MAX_REPORTED} values")
        return list(zip(names, self._reported, strict=False))


def _vectors(sizes: Mapping[str, int]) -> tuple[Tensor, list[Held]]:
    """Return a vector of zeros, and its named parts of these `sizes`."""
    values = torch.zeros(sum(sizes.values()), dtype=torch.float64, device="cuda")
    blocks = (Block(f"{size} {name}", Box((0,), (size,)), (size,)) for name, size in sizes.items())
    return values, list(map(Held, blocks, values.split(list(sizes.values()))))


def _speaks(spans_stages: bool) -> bool:
    """Return whether this rank's stage sends the values that belong to no layer."""
    from megatron.core import parallel_state

    stages = parallel_state.get_pipeline_model_parallel_group()
    return not spans_stages or stages.rank() == stages.size() - 1


def _lengths_of_documents() -> Tensor | None:
    """Return the sum of document lengths and of their squares, from which Megatron counts FLOPs."""
    from megatron.training import training

    lengths: Tensor | None = getattr(training, "_seqlen_stats_in_iteration", None)
    return lengths


def named_modules(model: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Yield this rank's modules. The names of layers do not depend on the pipeline's layout."""
    from megatron.core.utils import unwrap_model

    for chunk in unwrap_model(list(model)):
        layers = chunk.decoder.layers
        for layer in layers:
            yield from layer.named_modules(prefix=f"layer {layer.layer_number}")
        in_layers = set(layers.modules())
        for name, module in chunk.named_modules():
            if module not in in_layers:
                # Every virtual stage has its own modules outside the layers.
                yield (
                    f"the {name}" if name.startswith("mtp.") else f"chunk {chunk.vp_stage} {name}",
                    module,
                )


def _counting_routers(model: Sequence[nn.Module]) -> dict[str, Any]:
    counter = "local_tokens_per_expert"
    return {name: it for name, it in named_modules(model) if getattr(it, counter, None) is not None}


def _ranks() -> tuple[int, int, int]:
    """Return the tensor-parallel rank, the data-parallel rank, and the data-parallel size."""
    from megatron.core import parallel_state

    replicas = parallel_state.get_data_parallel_group(with_context_parallel=True)
    return parallel_state.get_tensor_model_parallel_rank(), replicas.rank(), replicas.size()
