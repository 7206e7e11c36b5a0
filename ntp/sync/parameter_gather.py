"""Gives replicas the parameters of parts of which they do not hold the optimizer's state.

Theory of operation. Where the optimizer's state is divided among replicas, only the holders of a
part compute its new parameters. Its owner sends them to all replicas that do not hold it: each slot
to the slots that own the same atoms there, at whatever degrees. What a slot sends to another is one
message. Nothing is sent where every replica holds every part.

What a replica has of other parts is only a copy. So an exchange that was interrupted, at whatever
moment, is simply done once more among those that are left.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from everstep.ntp.comm.exchange import Message
from everstep.ntp.comm.marked_exchange import MarkedExchange
from everstep.ntp.comm.stable_group import StableGroup
from everstep.ntp.layout.atoms import Axis, TensorSpec
from everstep.ntp.layout.geometry import ParallelLayout, ReplicaLayout, SlotRef
from everstep.ntp.layout.parts import Part, atoms_of_part
from everstep.ntp.layout.ranges import Range, cut, intersect
from everstep.ntp.model.local_shards import LocalShards
from everstep.ntp.sync.bundles import Bundle

GATHER_TAG = 6


@dataclass(frozen=True, slots=True, order=True)
class _Piece:
    """Atoms of a part that lie in one home, and in one owned range at both ends."""

    part: int
    axis: Axis
    atoms: Range


class ParameterGather:
    """The exchange of one slot in one layout.

    `holders`: for each part the replicas that hold it, its owner first. `specs` are the tensors of
    the stage, `parameters` the flat ones of this slot, which `shards` describes, and `ranks` those
    of `group`, which has the stage's slots.
    """

    def __init__(
        self,
        layout: ParallelLayout,
        holders: Sequence[Sequence[int]],
        slot: SlotRef,
        specs: Sequence[TensorSpec],
        shards: LocalShards,
        parameters: Tensor,
        ranks: Mapping[SlotRef, int],
        group: StableGroup,
    ) -> None:
        self._group = group
        given: defaultdict[SlotRef, list[_Piece]] = defaultdict(list)
        got: defaultdict[SlotRef, list[_Piece]] = defaultdict(list)
        mine = layout.replica(slot.replica)
        for part, (owner, *mirrors) in enumerate(holders):
            if owner == slot.replica:
                for replica in layout.replicas:
                    if replica.replica not in (owner, *mirrors):
                        _add_pieces(given, part, mine, slot.slot, replica)
            elif slot.replica not in mirrors:
                _add_pieces(got, part, mine, slot.slot, layout.replica(owner))
        parts = {piece.part for pieces in (*given.values(), *got.values()) for piece in pieces}
        within = {
            part: atoms_of_part(specs, layout.homes, Part(part, len(holders))) for part in parts
        }

        def bundles(pieces_of: Mapping[SlotRef, list[_Piece]]) -> list[tuple[int, Bundle]]:
            found = []
            # Most receivers need the same, which is packed once.
            known: dict[tuple[_Piece, ...], Bundle | None] = {}
            for peer, pieces in pieces_of.items():
                key = tuple(sorted(pieces))
                if key not in known:
                    views = [
                        shards.view(parameters, placement, atoms)
                        for piece in key
                        for placement in shards.placements
                        if placement.spec.axis == piece.axis
                        for held in within[piece.part][placement.spec.name]
                        if (atoms := intersect(held, piece.atoms)) is not None
                    ]
                    known[key] = Bundle(views) if views else None
                if (bundle := known[key]) is not None:
                    found.append((ranks[peer], bundle))
            return found

        self._given, self._got = bundles(given), bundles(got)
        self._last: MarkedExchange | None = None

    def run(self) -> None:
        """Exchange parameters. Raises RuntimeError when a peer is lost; what was to come is then
        undefined.

        Between two calls all ranks must have finished the first one, as a commit vote shows.
        """
        if self._last is not None:
            self._last.send()
        packed: dict[int, Tensor] = {}
        for _, bundle in self._given:
            if id(bundle) not in packed:
                packed[id(bundle)] = bundle.packed()
        sends = [Message(peer, packed[id(bundle)]) for peer, bundle in self._given]
        buffers = [bundle.empty() for _, bundle in self._got]
        receives = [
            Message(peer, buffer) for (peer, _), buffer in zip(self._got, buffers, strict=True)
        ]
        self._last = MarkedExchange(self._group, sends, receives, GATHER_TAG)
        self._last.receive()
        for (_, bundle), buffer in zip(self._got, buffers, strict=True):
            bundle.store(buffer)


def _add_pieces(
    pieces: defaultdict[SlotRef, list[_Piece]],
    part: int,
    mine: ReplicaLayout,
    slot: int,
    theirs: ReplicaLayout,
) -> None:
    """Add what a slot of `mine` has in common with each slot of another replica."""
    for shards, others in zip(mine.shards.axes, theirs.shards.axes, strict=True):
        for owned in shards.owned[slot]:
            for _, at_home in cut(shards.home, owned):
                for other, atoms in others.holders(at_home):
                    piece = _Piece(part, shards.axis, atoms)
                    pieces[SlotRef(theirs.replica, other)].append(piece)
