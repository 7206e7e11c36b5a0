"""A run's initial weights, which are either loaded or generated from seed, name and index.

Each element is drawn from its own counter, which is its index in the *global* tensor (Salmon et al.
2011, "Parallel random numbers: as easy as 1, 2, 3"). So a TP rank draws only the elements that it
holds, on its own device, and every layout, stage and replica gets the same values.

The values must be bitwise equal between a vectorized loop and its tail, and between CPUs and GPUs,
which logarithms and cosines are not. So only integer arithmetic is used. splitmix64 (Steele, Lea &
Flood 2014) turns a counter into two 16-bit numbers, and a table gives their normal quantiles a and
b. Then (3 a + 4 b) / 5 is normal too, with 10**8 distinct values and tails up to 6 standard
deviations.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby
from math import prod

import torch
from torch import Tensor
from xxhash import xxh3_64_intdigest, xxh32_intdigest

from everstep.ntp.layout.atoms import EXPERT, TensorSpec
from everstep.ntp.layout.boxes import Box
from everstep.ntp.layout.ranges import Range
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.definition import Definition
from everstep.ntp.uneven.model.local_shards import StateBlock
from everstep.ntp.uneven.model.measure import filled, usual_value, whole_slot
from everstep.ntp.uneven.model.windows import window_on
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.weights.chunk_file import as_saved
from everstep.trainer.own_loop.weights.initial import open_initial

RESIDUAL_PROJECTIONS = (
    *("linear_proj.weight", "linear_fc2.weight", "experts.weight2"),
    "self_attention.out_proj.weight",
)
QUANTILES = 1 << 16
ONE = 1 << 22
"""The integer that stands for one standard deviation in the table of normal quantiles."""

# torch multiplies signed integers, which gives the same bits as unsigned ones.
_GOLDEN = 0x9E3779B97F4A7C15 - 2**64
_ROUNDS = ((30, 0xBF58476D1CE4E5B9 - 2**64), (27, 0x94D049BB133111EB - 2**64))


def initialize(
    state: ShardState,
    seed: int,
    deviation: float,
    layers: float,
    by_counters: bool = True,
    own: Mapping[str, Tensor] | None = None,
) -> None:
    """Initialize the master weights in `state`.

    Norm weights are 1 and biases are 0. All other weights are normal with standard deviation
    `deviation`. As in Megatron, that is divided by sqrt(2 * layers) for projections back to the
    residual stream, where `layers` counts the layers of the whole model. `own` overrides these
    rules for tensors with a custom initialization (see `own_values`).

    `by_counters` selects the counter-based random generator. It is false for older runs, which drew
    each unsharded tensor from torch's generator.
    """
    middles = (torch.arange(QUANTILES, dtype=torch.float64) + 0.5) / QUANTILES
    quantiles = (torch.special.ndtri(middles) * ONE).round().to(state.master.device, torch.int32)
    for spec, blocks in _held(state):
        residual = spec.name.endswith(RESIDUAL_PROJECTIONS)
        scale = deviation / (2 * layers) ** 0.5 if residual else deviation
        if own and spec.name in own:
            _copy(own[spec.name], blocks)
        elif (value := usual_value(spec.parameter)) is not None:
            for block in blocks:
                block.values.fill_(value)
        elif by_counters:
            for _, box, target in blocks:
                drawn = target.contiguous()
                rows, columns = _counters(spec, box, seed)
                _draw(drawn, rows.to(target.device), columns.to(target.device), quantiles, scale)
                target.copy_(drawn)
        else:
            generator = torch.Generator().manual_seed(seed + zlib.crc32(spec.name.encode()))
            _copy(torch.randn(spec.shape, generator=generator, dtype=torch.float64) * scale, blocks)


def _held(state: ShardState) -> Iterator[tuple[TensorSpec, list[StateBlock]]]:
    """Yield each model tensor's spec, with the slices of its master weights that `state` holds.

    The tensors have the shapes that they have in a checkpoint.
    """
    for spec, blocks in groupby(
        as_saved(state.shards.blocks(state.master)), lambda block: block.spec
    ):
        yield spec, list(blocks)


def _copy(whole: Tensor, blocks: Sequence[StateBlock]) -> None:
    """Copy this rank's slices of the unsharded tensor `whole` into its local `blocks`."""
    for spec, box, target in blocks:
        everything = Box((0,) * len(spec.shape), spec.shape)
        target.copy_(whole.view(spec.shape)[box.slices_in(everything)])


def own_values(model: Definition, specs: Sequence[TensorSpec], seed: int) -> dict[str, Tensor]:
    """Return the unsharded initial values of the tensors that have a custom initialization.

    The values come from building the model with `seed` at TP size 1.
    """
    wanted = [spec for spec in specs if spec.own_values]
    if not wanted:
        return {}
    slot = whole_slot(model)
    slot.owned = {**slot.owned, EXPERT: (Range(0, 1),)}
    built = tensors_of(filled(model, slot, seed))
    found = {}
    for spec in wanted:
        values = built[spec.parameter].detach().flatten()
        block, built[spec.parameter] = values.tensor_split([prod(spec.shape)])
        found[spec.name] = block.view(spec.shape)
    return found


def _counters(spec: TensorSpec, box: Box, seed: int) -> tuple[Tensor, Tensor]:
    """Return the RNG counters for the elements in the slice `box` of a tensor.

    The result is two tensors of shapes ``[rows, 1]`` and ``[columns]``, whose broadcast sum gives
    each element's counter.
    """
    rows = torch.tensor([[xxh3_64_intdigest(spec.name.encode(), seed) >> 1]])
    columns = torch.tensor([0])
    for dim, (start, size) in enumerate(zip(*box, strict=True)):
        rows = (rows + columns).view(-1, 1)
        columns = torch.arange(start, start + size) * prod(spec.shape[dim + 1 :]) * _GOLDEN
    return rows, columns


def _draw(target: Tensor, rows: Tensor, columns: Tensor, quantiles: Tensor, scale: float) -> None:
    """Fill a contiguous tensor with normal random numbers for these RNG counters, times `scale`."""
    most = max(1, window_on(target.device) // len(columns))
    scratch = rows.new_empty(2, min(most, len(rows)) * len(columns))
    for window, window_rows in zip(
        target.view(-1).split(most * len(columns)), rows.split(most), strict=True
    ):
        bits, other = scratch[:, : len(window)]
        torch.add(window_rows, columns, out=bits.view(len(window_rows), -1))
        for shift, factor in _ROUNDS:
            bits.bitwise_xor_(_field(bits, shift, 64 - shift, other)).mul_(factor)
        drawn = quantiles.index_select(0, _field(bits, 48, 16, other)).mul_(3)
        drawn.add_(quantiles.index_select(0, _field(bits, 32, 16, other)), alpha=4)
        window.copy_(other.view(torch.float64).copy_(drawn).mul_(scale / (5 * ONE)))


def _field(bits: Tensor, lowest: int, width: int, out: Tensor) -> Tensor:
    """Extract `width` bits of each number, starting at bit `lowest`."""
    return torch.bitwise_right_shift(bits, lowest, out=out).bitwise_and_((1 << width) - 1)


def read_initial(
    config: RunConfig,
    specs: Sequence[TensorSpec],
    states: Sequence[ShardState],
    advanced: Callable[[], None],
) -> int:
    """Load `checkpoint.initial` into `states`, and return a digest that identifies those weights.

    Tensors that the initial weights lack keep their values.
    """
    source = open_initial(config, specs)
    for state in states:
        for spec, blocks in _held(state):
            whole = source.read(spec, state.master.dtype)
            advanced()
            if whole is not None:
                _copy(whole, blocks)
    return xxh32_intdigest(source.version.encode())
