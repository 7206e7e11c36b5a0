"""Shrinks a MIMO script's `HyperCommGrid`s, while its data loaders see the original sizes.

The script keeps its original flags. Each `HyperCommGrid` that it builds loses replicas along its
data-parallel dimension, and is shifted to the module's current ranks.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from math import prod
from typing import Any
from unittest.mock import patch

import torch.distributed as dist
from torch.distributed import distributed_c10d

from everstep.trainer.base.errors import LayoutUnfit
from everstep.trainer.features.fewer_replicas import collectives
from everstep.trainer.hooks.wrapping import Call

_WITHIN_REPLICA = frozenset({"tp", "cp", "pp", "expt_tp"})


def replica_axis(names: Sequence[str]) -> int | None:
    """Return the index of a `HyperCommGrid`'s only DP dimension (dp, expt_dp), or None."""
    found = [axis for axis, name in enumerate(names) if name.endswith("dp")]
    return found[0] if len(found) == 1 else None


class SmallerGrids:
    """The hooks that shrink a script's `HyperCommGrid`s.

    `ranks` maps each grid's original ranks to its current ranks. Other grids stay unchanged,
    because the script has derived them from the real world size.
    """

    def __init__(self, ranks: Mapping[range, range]) -> None:

        self._ranks = ranks
        self._full_size = max(full.stop for full in ranks)
        self._twins: dict[Any, Any] = {}
        """For each smaller grid, the one that the script asked for. It has no process groups."""
        self._groups: dict[Any, Callable[[], list[list[int]]]] = {}
        """For each process group of this rank, all groups of its kind in the full job."""

    @contextmanager
    def full_shapes(self) -> Iterator[None]:
        """Restore the `HyperCommGrid`s' original sizes and rank offsets during a `with` block."""
        with ExitStack() as stack:
            for grid, twin in self._twins.items():
                stack.enter_context(patch.dict(vars(grid), vars(twin), _pgs=grid._pgs))
            yield

    def as_rank(self, rank: int) -> Callable[[], AbstractContextManager[None]]:
        """Return a context in which this process appears to be `rank` of the original job.

        Inside it, `HyperCommGrid`s and process groups report the ranks and sizes from before the
        job lost replicas. Ranks enter it a different number of times, so a collective among
        replicas would hang or mix up batches, and raises LayoutUnfit instead.
        """
        members = {
            group: next(group_ranks for group_ranks in of_kind() if rank in group_ranks)
            for group, of_kind in self._groups.items()
        }
        members[dist.group.WORLD] = list(range(self._full_size))
        places = {group: {r: at for at, r in enumerate(ranks)} for group, ranks in members.items()}
        return partial(self._as_rank, rank, places)

    @contextmanager
    def _as_rank(self, rank: int, places: Mapping[Any, dict[int, int]]) -> Iterator[None]:
        from megatron.training import get_args

        real_rank = dist.ProcessGroup.rank
        real_size = dist.ProcessGroup.size
        with (
            self.full_shapes(),
            collectives.reported_to(_refuse),
            patch.multiple(get_args(), rank=rank, world_size=self._full_size),
            patch.dict(distributed_c10d._world.pg_group_ranks, places),
            patch.multiple(
                dist.ProcessGroup,
                rank=lambda group: places[group][rank] if group in places else real_rank(group),
                size=lambda group: len(places[group]) if group in places else real_size(group),
            ),
        ):
            yield

    def build(self, call: Call) -> None:
        given = call.arguments
        grid = given["self"]
        first = given.get("rank_offset", 0)
        full = range(first, first + prod(given["shape"]))
        if (now := self._ranks.get(full)) is None:
            call()
            return
        given["self"] = self._twins[grid] = object.__new__(type(grid))
        with patch.dict(os.environ, WORLD_SIZE=str(self._full_size)):
            call()
        given.update(self=grid, rank_offset=now.start, shape=_shape_for(len(now), given))
        call()

    def add_view(self, call: Call) -> None:
        given = call.arguments
        if (grid := given["self"]) in self._twins:
            given["self"] = self._twins[grid]
            call()
            given.update(self=grid, shape=_shape_for(grid.size, given))
        call()

    def add_group(self, call: Call) -> Any:
        group = call()
        given = call.arguments
        if not isinstance(group, dist.ProcessGroup):
            return group
        names = [given["dims"]] if isinstance(given["dims"], str) else given["dims"]
        collectives.across_replicas[group] = not _WITHIN_REPLICA.issuperset(names)
        if twin := self._twins.get(given["self"]):
            self._groups[group] = partial(twin.get_rank_enum, given["dims"], view=given.get("view"))
        return group


def _refuse(collective: str, _: object) -> None:
    raise LayoutUnfit(
        f"the dataset provider or its loader calls {collective} across replicas, of which a rank "
        "now stands in for several; add spares"
    )


def _shape_for(size: int, given: Mapping[str, Any]) -> list[int]:
    """Return a `HyperCommGrid`'s shape with the DP dimension resized to give `size` ranks.

    `given` has the arguments of the grid's constructor.
    """
    shape = list(given["shape"])
    names = given["dim_names"]
    axis = replica_axis(names)
    if axis is None or size * shape[axis] % prod(shape):
        raise ValueError(
            f"The HyperCommGrid {dict(zip(names, shape, strict=True))} cannot shrink to {size} "
            "ranks. Give the job spare GPUs, and set parallel.min_replicas to all of its replicas."
        )
    shape[axis] = size * shape[axis] // prod(shape)
    return shape
