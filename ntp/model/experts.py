"""Mixture-of-experts layers whose experts are owned unevenly by the slots of a replica.

Theory of operation. A router (`ntp.model.router`) gives each token `top_k` experts; its output is
the sum of theirs, weighted by their gates, and of that of the shared experts, which are cut by
columns.
Experts, or equal blocks of their columns, are atoms: a slot holds some of them, in the place of the
MLP of megatron-core's TransformerLayer. The blocks of an expert add up to its output, as the slots
of a tensor-parallel MLP do.

Within a replica this is expert parallelism without an exchange of tokens. Between attention and
MLP, all slots of a replica have all of its tokens anyway (with sequence parallelism: after the
gather that any tensor-parallel layer begins with). So every slot routes all tokens, all alike, runs
the ones that are routed to its own experts, and the slots' outputs are summed as those of a
tensor-parallel MLP are: the same collectives and bytes, at any degree and with any owners. The
price is that each token visits each slot. Where a team owns the experts, each slot sends its part
of the replica's tokens to those that have them (`ntp.model.dispatch`), and computes the shared
experts while these travel.

Slots wait for each other in every layer, so an uneven routing costs time. Outputs and gradients are
added expert by expert in storage order, and an expert has a token at most once: sums have one
order, on GPUs too.

How many tokens each expert takes is read on the host, so a layer waits for the device once in
each microbatch.

A slot whose experts no token takes must still join the collectives of backward. It does: it runs
them on no tokens, which keeps its graph whole and gives it gradients of zero.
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
from everstep.ntp.model.dispatch import experts_of
from everstep.ntp.model.latent import WholeLinear
from everstep.ntp.model.router import Router
from everstep.ntp.model.rows import add_rows, take_rows
from everstep.ntp.model.slot import Slot
from everstep.ntp.model.vocabulary import local_numbers


class ExpertShard(nn.Module):
    """A mixture-of-experts layer as one slot computes it; `config` is the slot's.

    Parameters, with local atoms e, their columns f and hidden size h: ``experts.weight1`` [e, f, h]
    (gated: [e, 2, f, h], gates before ups) and ``experts.weight2`` [e, h, f]; where linear layers
    have biases, ``experts.fc1_bias`` [e, (2,) f] and ``experts.fc2_bias`` [e, h / blocks].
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
        local = local_numbers([Range(each, each + 1) for each in here], config.num_moe_experts)
        # Runs of blocks in storage order: the expert's local number, and which of its blocks.
        self._runs = [(here.index(expert), run) for expert, run in runs_of(ranges, blocks)]
        self._count = len(here)
        self.register_buffer("_local", local, persistent=False)

    def forward(self, hidden: Tensor, **_unused: Any) -> tuple[Tensor, None]:
        """Output of the layer, in the form of `hidden`, and None: biases are in it.

        hidden ``[sequence, batch, h]``; with sequence parallelism this slot's part of the sequence.
        """
        entered = self._enter(hidden)
        routed = self._own_experts if self._slot.dispatch is None else self._ep_group_experts
        arrived = routed(entered.flatten(0, 1), *self.router(entered))
        shared = None if self.shared_experts is None else self.shared_experts(entered)
        output = arrived().view_as(entered)
        return self._leave(output if shared is None else output + shared), None

    def _own_experts(self, tokens: Tensor, gates: Tensor, experts: Tensor) -> Callable[[], Tensor]:
        """What gives all that the slot's experts add to the output of `tokens` [n, h]."""
        local = self._local[experts].flatten()  # type: ignore[index]
        # (token, rank) pairs as numbers, ordered by expert, then token; those of others first.
        pairs = local.argsort(stable=True)
        sizes = (local + 1).bincount(minlength=self._count + 1)
        # The device may be in a collective of the group before it gets there.
        elsewhere, *counts = self._group.read(sizes).tolist()

        def compute(values: Tensor) -> Callable[[], Tensor]:
            return lambda: self._compute(values, counts, sizes[1:])

        return self._gated(tokens, gates, pairs[elsewhere:], counts, compute)

    def _ep_group_experts(
        self, tokens: Tensor, gates: Tensor, experts: Tensor
    ) -> Callable[[], Tensor]:
        """The same for all that the team's experts add, to this slot's part of the tokens."""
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
        """`start` on the rows of (token, rank) `pairs`; returns what adds the weighed answers."""
        rows, gates = pairs // gates.shape[-1], gates.flatten()[pairs].unsqueeze(-1)
        values = take_rows(tokens, rows, runs)
        is_gated_first = self._config.moe_apply_probs_on_input
        answers = start((values * gates).to(tokens.dtype) if is_gated_first else values)

        def added() -> Tensor:
            values = answers() if is_gated_first else (answers() * gates).to(tokens.dtype)
            return add_rows(torch.zeros_like(tokens), rows, values, runs)

        return added

    def _compute(self, values: Tensor, counts: list[int], sizes: Tensor | None = None) -> Tensor:
        """Each of the slot's experts on its run of `values`; `sizes` are the `counts` of the runs,
        on the device."""
        if self._slot.blocks == 1:
            return self._by_atoms(values, counts, sizes)
        rows = values.split(counts)
        if not self._config.moe_grouped_gemm or self._config.add_bias_linear:
            return self._by_blocks(rows)
        # For the grouped kernel each block is an expert of its own, with a copy of the rows.
        experts = [expert for expert, run in self._runs for _ in range(len(run))]
        counts = [counts[expert] for expert in experts]
        answers = self._by_atoms(torch.cat([rows[expert] for expert in experts]), counts)
        outputs = [torch.zeros_like(each) for each in rows]
        for expert, answer in zip(experts, answers.split(counts), strict=True):
            outputs[expert] = outputs[expert] + answer
        return torch.cat(outputs)

    def _by_atoms(self, values: Tensor, counts: list[int], sizes: Tensor | None = None) -> Tensor:
        """Each atom on its run of `values`."""
        sizes = torch.tensor(counts, device=values.device) if sizes is None else sizes
        values = _activate(self._config, self._linear(1, values, counts, sizes))
        return self._linear(2, values, counts, sizes)

    def _by_blocks(self, rows: Sequence[Tensor]) -> Tensor:
        """What the slot's blocks of each expert make of its `rows`."""
        lengths = [len(run) for _, run in self._runs]
        parts = {name: each.split(lengths) for name, each in self.experts.items()}
        outputs = [torch.zeros_like(each) for each in rows]
        for number, (expert, run) in enumerate(self._runs):
            own = {name: each[number] for name, each in parts.items()}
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
        """Layer `number` of each expert on its run of `values`; `sizes` are the `counts` of the
        runs, on the device."""
        weights = self.experts[f"weight{number}"].flatten(1, -2)
        # The kernel takes rows of whole multiples of 16 bytes, and at least one.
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
        """All tokens; backward sums the slots' gradients of them."""
        from megatron.core.tensor_parallel.mappings import (
            copy_to_tensor_model_parallel_region,
            gather_from_sequence_parallel_region,
        )

        if self._config.sequence_parallel:
            return gather_from_sequence_parallel_region(hidden, group=self._group)  # type: ignore[no-any-return]
        return copy_to_tensor_model_parallel_region(hidden, group=self._group)  # type: ignore[no-any-return]

    def _leave(self, output: Tensor) -> Tensor:
        """The sum over the slots; of this slot's part of the sequence where that is cut."""
        from megatron.core.tensor_parallel.mappings import (
            reduce_from_tensor_model_parallel_region,
            reduce_scatter_to_sequence_parallel_region,
        )

        if self._config.sequence_parallel:
            return reduce_scatter_to_sequence_parallel_region(output, group=self._group)  # type: ignore[no-any-return]
        return reduce_from_tensor_model_parallel_region(output, group=self._group)  # type: ignore[no-any-return]


class _SharedExperts(nn.Module):
    """What so many `columns` of the MLP that takes all tokens add to their output."""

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
    """As between the two layers of megatron-core's MLP."""
    if not config.gated_linear_unit:
        return config.activation_func(columns)  # type: ignore[no-any-return]
    gates, ups = columns.chunk(2, dim=-1)
    if (most := config.activation_func_clamp_value) is not None:
        gates, ups = gates.clamp(max=most), ups.clamp(-most, most)
    if config.glu_linear_offset:
        ups = ups + config.glu_linear_offset
    return config.activation_func(gates) * ups  # type: ignore[no-any-return]
