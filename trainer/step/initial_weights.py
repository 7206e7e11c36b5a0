"""The weights that a run begins with: read, or a function of seed, a tensor's name, and an index.

Each element is drawn from its own counter, its index in the *global* tensor (Salmon et al. 2011,
"Parallel random numbers: as easy as 1, 2, 3"). So a slot draws only what it holds, on its device,
and every layout, stage and replica has the same values.

They must be the same to the last bit, also between a vectorised loop and its tail, and between two
kinds of device; logarithms and cosines are not. So all is done in whole numbers: splitmix64
(Steele, Lea & Flood 2014) makes two numbers of 16 bits of a counter, a table gives their normal
quantiles a and b, and (3 a + 4 b) / 5 is normal again, with 10**8 values and tails up to 6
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
from everstep.ntp.layout.guest_routes import Box
from everstep.ntp.layout.ranges import Range
from everstep.ntp.model.binding import tensors_of
from everstep.ntp.model.definition import Definition
from everstep.ntp.model.local_shards import StateBlock
from everstep.ntp.model.measure import filled, usual_value, whole_slot
from everstep.ntp.model.windows import window_on
from everstep.trainer.checkpoint.chunk_file import as_saved
from everstep.trainer.config.run import RunConfig
from everstep.trainer.step.shard_state import ShardState
from everstep.trainer.weights.initial import open_initial

RESIDUAL_PROJECTIONS = (
    *("linear_proj.weight", "linear_fc2.weight", "experts.weight2"),
    "self_attention.out_proj.weight",
)
QUANTILES = 1 << 16
ONE = 1 << 22
"""One deviation in the table of quantiles."""

# torch multiplies whole numbers with a sign; the products have the same bits.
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
    """Give parameters their initial values.

    Norm weights are 1, biases 0, all else normal with `deviation`, divided by sqrt(2 * layers) for
    the projections back to the residual stream (Megatron's scaled initialisation). `layers` are
    those of the whole model. Not `by_counters`: each tensor is drawn whole by torch's generator,
    for a run that began that way. `own` are those of `own_values`.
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
    """Each saved tensor of which `state` has master weights, and the blocks of these."""
    for spec, blocks in groupby(as_saved(state.shards.blocks(state.master)), lambda it: it.spec):
        yield spec, list(blocks)


def _copy(whole: Tensor, blocks: Sequence[StateBlock]) -> None:
    """Fill the blocks of a tensor from all of its values."""
    for spec, box, target in blocks:
        everything = Box((0,) * len(spec.shape), spec.shape)
        target.copy_(whole.view(spec.shape)[box.slices_in(everything)])


def own_values(model: Definition, specs: Sequence[TensorSpec], seed: int) -> dict[str, Tensor]:
    """Those of `specs` that their modules fill, whole: as in the model at degree 1, built from
    `seed`."""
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
    """The generator's states for a part of a tensor, as a table: that of an element is
    the sum of a number for its row, ``[rows, 1]``, and one for its column, ``[columns]``."""
    rows = torch.tensor([[xxh3_64_intdigest(spec.name.encode(), seed) >> 1]])
    columns = torch.tensor([0])
    for dim, (start, size) in enumerate(zip(*box, strict=True)):
        rows = (rows + columns).view(-1, 1)
        columns = torch.arange(start, start + size) * prod(spec.shape[dim + 1 :]) * _GOLDEN
    return rows, columns


def _draw(target: Tensor, rows: Tensor, columns: Tensor, quantiles: Tensor, scale: float) -> None:
    """Fill a contiguous tensor with the normal numbers of these counters, times `scale`."""
    most = max(1, window_on(target.device) // len(columns))
    scratch = rows.new_empty(2, min(most, len(rows)) * len(columns))
    for window, some in zip(
        target.view(-1).split(most * len(columns)), rows.split(most), strict=True
    ):
        bits, other = scratch[:, : len(window)]
        torch.add(some, columns, out=bits.view(len(some), -1))
        for shift, factor in _ROUNDS:
            bits.bitwise_xor_(_field(bits, shift, 64 - shift, other)).mul_(factor)
        drawn = quantiles.index_select(0, _field(bits, 48, 16, other)).mul_(3)
        drawn.add_(quantiles.index_select(0, _field(bits, 32, 16, other)), alpha=4)
        window.copy_(other.view(torch.float64).copy_(drawn).mul_(scale / (5 * ONE)))


def _field(bits: Tensor, lowest: int, width: int, out: Tensor) -> Tensor:
    """`width` bits of each number, from the `lowest` one on."""
    return torch.bitwise_right_shift(bits, lowest, out=out).bitwise_and_((1 << width) - 1)


def read_initial(
    config: RunConfig,
    specs: Sequence[TensorSpec],
    states: Sequence[ShardState],
    advanced: Callable[[], None],
) -> int:
    """Fill `states`, but for what the weights lack. Returns a digest of which weights these are."""
    source = open_initial(config, specs)
    for state in states:
        for spec, blocks in _held(state):
            whole = source.read(spec, state.master.dtype)
            advanced()
            if whole is not None:
                _copy(whole, blocks)
    return xxh32_intdigest(source.version.encode())
