"""Mixture-of-experts layers whose experts are distributed unevenly over the TP slots of a replica.

A router (`ntp.uneven.model.router`) assigns `top_k` experts to each token. The token's output is
the sum of their outputs, weighted by their gates, plus the output of the shared experts, which are
sharded by columns. The atoms are experts, or equal blocks of their columns. A slot holds some of
them in a module that replaces the MLP of megatron-core's TransformerLayer. The outputs of an
expert's blocks add up to its output, as the shards of a tensor-parallel MLP do.

Within a replica, this is expert parallelism without a token exchange. Between attention and the
MLP, all slots of a replica have all of its tokens anyway (with sequence parallelism, after the
all-gather that starts any tensor-parallel layer). Every slot therefore routes all tokens
identically, and computes the ones that go to its own experts. The outputs are summed as in a
tensor-parallel MLP, with the same collectives and traffic at any degree and with any owners. The
price is that each token visits each slot. If an expert-parallel group owns the experts, each slot
instead sends its part of the replica's tokens to the owners (`ntp.uneven.model.dispatch`), and
computes the shared experts in the meantime.

Slots wait for each other in every layer, so uneven routing costs time. Outputs and gradients are
added expert by expert in storage order, and an expert gets a token at most once. The order of the
sums is therefore deterministic, also on GPUs.

The number of tokens per expert is read on the host, so a layer synchronizes with the GPU once per
microbatch.

A slot whose experts get no tokens must still join the collectives of the backward pass. It runs its
experts on empty inputs, which keeps its autograd graph connected and gives zero gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.nn.functional as functional
from torch import Tensor, nn

from everstep.ntp.layout.atoms import EXPERT, EXPERT_BLOCK
from everstep.ntp.layout.ranges import EvenParts, Range, runs_of
from everstep.ntp.uneven.model.dispatch import experts_of
from everstep.ntp.uneven.model.latent import WholeLinear
from everstep.ntp.uneven.model.router import Router
from everstep.ntp.uneven.model.rows import add_rows, take_rows
from everstep.ntp.uneven.model.slot import Slot
from everstep.ntp.uneven.model.vocabulary import local_numbers


class ExpertShard(nn.Module):
    """One TP slot's shard of a mixture-of-experts layer. `config` is the slot's configuration.

    With e local sharding units (atoms) of f columns each, and hidden size h, the parameters are:

    - ``experts.weight1``: [e, f, h], or [e, 2, f, h] if gated, with gates before ups.
    - ``experts.weight2``: [e, h, f].
    - ``experts.fc1_bias``: [e, (2,) f], if linear layers have biases.
    - ``experts.fc2_bias``: [e, h / blocks], if linear layers have biases.
    """

    def __init__(self, config: Any, slot: Slot) -> None:
        super().__init__()
        self._config, self._group, self._slot = config, slot.group, slot
        ranges, blocks = slot.owned[EXPERT_BLOCK if slot.blocks > 1 else EXPERT], slot.blocks
        owned, hidden = sum(map(len, ranges)), config.hidden_size
        columns = config.moe_ffn_hidden_size // blocks
        first = (owned, 2, columns) if config.gated_linear_unit else (owned, columns)
        shapes = {"weight1": (*first, hidden), "weight2": (owned, hidden, columns)}
        if config.add_bias_linear:
            shapes |= {"fc1_bias": first, "fc2_bias": (owned, hidden // blocks)}
        self.router = Router(config, slot)
        self.experts = nn.ParameterDict(
            {name: torch.empty(shape, dtype=config.params_dtype) for name, shape in shapes.items()}
        )
        shared = (config.moe_shared_expert_intermediate_size or 0) // slot.group.size()
        self.shared_experts = _SharedExperts(config, shared) if shared else None
        here = experts_of(ranges, blocks)
        local = local_numbers([Range(n, n + 1) for n in here], config.num_moe_experts)
        # Runs of blocks in storage order: the expert's local number, and which of its blocks.
        self._runs = [(here.index(expert), run) for expert, run in runs_of(ranges, blocks)]
        self._count = len(here)
        self.register_buffer("_local", local, persistent=False)

    def forward(self, hidden: Tensor, **_unused: Any) -> tuple[Tensor, None]:
        """Return the layer's output, shaped like `hidden`, and None, since the biases are included.

        `hidden` is ``[sequence, batch, h]``, or this TP rank's part of it with sequence
        parallelism.
        """
        entered = self._enter(hidden)
        routed = self._own_experts if self._slot.dispatch is None else self._ep_group_experts
        arrived = routed(entered.flatten(0, 1), *self.router(entered))
        shared = None if self.shared_experts is None else self.shared_experts(entered)
        output = arrived().view_as(entered)
        return self._leave(output if shared is None else output + shared), None

    def _own_experts(self, tokens: Tensor, gates: Tensor, experts: Tensor) -> Callable[[], Tensor]:
        """Return a function that computes the local experts' contribution for `tokens` [n, h]."""
        local = self._local[experts].flatten()  # type: ignore[index]
        # Indexes of (token, choice) pairs, by expert and then token. Other slots' pairs come first.
        pairs = local.argsort(stable=True)
        sizes = (local + 1).bincount(minlength=self._count + 1)
        # The GPU may still be in one of the group's collectives, so read through the group.
        elsewhere, *counts = self._group.read(sizes).tolist()

        def compute(values: Tensor) -> Callable[[], Tensor]:
            return lambda: self._compute(values, counts, sizes[1:])

        return self._gated(tokens, gates, pairs[elsewhere:], counts, compute)

    def _ep_group_experts(
        self, tokens: Tensor, gates: Tensor, experts: Tensor
    ) -> Callable[[], Tensor]:
        """Dispatch this TP rank's part of the tokens to the ranks that own their experts.

        Returns a function that waits for the experts' outputs, and sums them weighted by `gates`.
        """
        dispatch, parts = self._slot.dispatch, EvenParts(len(tokens), self._group.size())
        assert dispatch is not None
        start, stop = (parts.bound(self._group.rank() + n) * experts.shape[-1] for n in (0, 1))
        pairs, runs, heard = dispatch.plan(experts.flatten()[start:stop], len(self._local))  # type: ignore[arg-type]
        send = partial(dispatch.send, runs=runs, heard=heard, compute=self._compute)
        return self._gated(tokens, gates, pairs + start, runs, send)

    def _gated(
        self,
        tokens: Tensor,
        gates: Tensor,
        pairs: Tensor,
        runs: list[int],
        start: Callable[[Tensor], Callable[[], Tensor]],
    ) -> Callable[[], Tensor]:
        """Send tokens to their experts, and return a function that combines the experts' outputs.

        The outputs are summed, weighted by the router probabilities `gates`. `pairs` selects the
        (token, expert) pairs to compute, as indexes into the flattened `gates`. The callback
        `start` runs the experts on these tokens.
        """
        rows, gates = pairs // gates.shape[-1], gates.flatten()[pairs].unsqueeze(-1)
        values = take_rows(tokens, rows, runs)
        is_gated_first = self._config.moe_apply_probs_on_input
        answers = start((values * gates).to(tokens.dtype) if is_gated_first else values)

        def added() -> Tensor:
            values = answers() if is_gated_first else (answers() * gates).to(tokens.dtype)
            return add_rows(torch.zeros_like(tokens), rows, values, runs)

        return added

    def _compute(self, values: Tensor, counts: list[int], sizes: Tensor | None = None) -> Tensor:
        """Run this rank's experts on the tokens `values`, which are sorted by expert.

        `counts` has the number of tokens of each expert, and `sizes` has the same numbers on the
        GPU.
        """
        if self._slot.blocks == 1:
            return self._by_atoms(values, counts, sizes)
        rows = values.split(counts)
        if not self._config.moe_grouped_gemm or self._config.add_bias_linear:
            return self._by_blocks(rows)
        # For the grouped kernel each block is an expert of its own, with a copy of the rows.
        experts = [expert for expert, run in self._runs for _ in range(len(run))]
        counts = [counts[expert] for expert in experts]
        answers = self._by_atoms(torch.cat([rows[expert] for expert in experts]), counts)
        outputs = [torch.zeros_like(inputs) for inputs in rows]
        for expert, answer in zip(experts, answers.split(counts), strict=True):
            outputs[expert] = outputs[expert] + answer
        return torch.cat(outputs)

    def _by_atoms(self, values: Tensor, counts: list[int], sizes: Tensor | None = None) -> Tensor:
        """Run each local expert, or slice of an expert, on its tokens.

        `values` has the tokens sorted by expert, and `counts` has the number of tokens of each.
        """
        sizes = torch.tensor(counts, device=values.device) if sizes is None else sizes
        values = _activate(self._config, self._linear(1, values, counts, sizes))
        return self._linear(2, values, counts, sizes)

    def _by_blocks(self, rows: Sequence[Tensor]) -> Tensor:
        """Compute this rank's partial outputs of experts whose FFN columns span several ranks.

        `rows` has the input tokens of each local expert.
        """
        lengths = [len(run) for _, run in self._runs]
        parts = {name: tensor.split(lengths) for name, tensor in self.experts.items()}
        outputs = [torch.zeros_like(tensor) for tensor in rows]
        for number, (expert, run) in enumerate(self._runs):
            own = {name: tensors[number] for name, tensors in parts.items()}
            bias = own["fc1_bias"].flatten() if "fc1_bias" in own else None
            inner = functional.linear(rows[expert], own["weight1"].flatten(0, -2), bias)
            inner = _activate(self._config, inner.unflatten(1, (len(run), -1)))
            output = outputs[expert].addbmm(inner.transpose(0, 1), own["weight2"].mT)
            if (bias := own.get("fc2_bias")) is not None:
                around = run.start, self._slot.blocks - run.stop
                output = output + functional.pad(bias, (0, 0, *around)).flatten()
            outputs[expert] = output
        return torch.cat(outputs)

    def _linear(self, number: int, values: Tensor, counts: list[int], sizes: Tensor) -> Tensor:
        """Apply each local expert's fc1 or fc2, as `number` selects, to that expert's tokens.

        `values` has the tokens sorted by expert. `counts` has the number of tokens of each expert,
        and `sizes` has the same numbers on the GPU.
        """
        weights = self.experts[f"weight{number}"].flatten(1, -2)
        # The kernel needs at least one row, and row sizes that are multiples of 16 bytes.
        fits = len(values) and not any(size * weights.itemsize % 16 for size in weights.shape[1:])
        if self._config.moe_grouped_gemm and fits:
            ends = sizes.cumsum(0, dtype=torch.int32)
            values = functional.grouped_mm(values, weights.mT, offs=ends)
        else:
            values = torch.cat(list(map(functional.linear, values.split(counts), weights)))
        if (biases := self.experts.get(f"fc{number}_bias")) is not None:
            values = torch.cat(list(map(torch.add, values.split(counts), biases.flatten(1))))
        return values

    def _enter(self, hidden: Tensor) -> Tensor:
        """Return all tokens of the replica. Backward sums their gradients over the TP ranks."""
        from megatron.core.tensor_parallel.mappings import (
            copy_to_tensor_model_parallel_region,
            gather_from_sequence_parallel_region,
        )

        if self._config.sequence_parallel:
            return gather_from_sequence_parallel_region(hidden, group=self._group)  # type: ignore[no-any-return]
        return copy_to_tensor_model_parallel_region(hidden, group=self._group)  # type: ignore[no-any-return]

    def _leave(self, output: Tensor) -> Tensor:
        """Sum the output over the TP ranks, and scatter it if sequence parallelism is on."""
        from megatron.core.tensor_parallel.mappings import (
            reduce_from_tensor_model_parallel_region,
            reduce_scatter_to_sequence_parallel_region,
        )

        if self._config.sequence_parallel:
            return reduce_scatter_to_sequence_parallel_region(output, group=self._group)  # type: ignore[no-any-return]
        return reduce_from_tensor_model_parallel_region(output, group=self._group)  # type: ignore[no-any-return]


class _SharedExperts(nn.Module):
    """A shard of `columns` columns of the shared experts, the MLP that processes all tokens."""

    def __init__(self, config: Any, columns: int) -> None:
        super().__init__()
        self._config, hidden = config, config.hidden_size
        blocks = [columns] * (2 if config.gated_linear_unit else 1)
        has_gate = config.moe_shared_expert_gate
        self.gate_weight = nn.Parameter(torch.empty(1, hidden)) if has_gate else None
        self.linear_fc1 = WholeLinear(hidden, sum(blocks), config=config)
        self.linear_fc1.weight.partition_sizes = blocks  # type: ignore[attr-defined]
        self.linear_fc2 = WholeLinear(columns, hidden, config=config)

    def forward(self, tokens: Tensor) -> Tensor:
        output: Tensor = self.linear_fc2(_activate(self._config, self.linear_fc1(tokens)[0]))[0]
        if self.gate_weight is None:
            return output
        return output * functional.linear(tokens, self.gate_weight).sigmoid()


def _activate(config: Any, columns: Tensor) -> Tensor:
    """Apply the activation function, as megatron-core's MLP does between its linear layers."""
    if not config.gated_linear_unit:
        return config.activation_func(columns)  # type: ignore[no-any-return]
    gates, ups = columns.chunk(2, dim=-1)
    if (most := config.activation_func_clamp_value) is not None:
        gates, ups = gates.clamp(max=most), ups.clamp(-most, most)
    if config.glu_linear_offset:
        ups = ups + config.glu_linear_offset
    return config.activation_func(gates) * ups  # type: ignore[no-any-return]
