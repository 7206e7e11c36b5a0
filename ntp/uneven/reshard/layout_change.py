"""The conversion of a TP slot's buffers to its next layout, without a second copy of its state.

A slot's current state must stay intact until all ranks have received what they lack. If another
rank is lost before then, recovery starts from the current layout. The slot therefore receives only
the sharding units (atoms) that it gains, into small separate buffers.

Once the next layout takes effect, `LayoutChange.complete` converts one kind of state at a time. It
fills a new buffer with the kept and the gained atoms, and frees both sources before it converts the
next kind. The model's matmuls need contiguous tensors in every layout, so the kept atoms are copied
once, within GPU memory.

Memory. The gradients are not carried over, and the caller frees them first. Each new buffer then
takes the place of the memory freed before it. Apart from the staging buffers of `TransferLimits`, a
change thus needs no more memory than the larger of the two layouts. In addition to the current
state it holds first the gained atoms, and then one buffer in place of the gradients.

Keeping adopted atoms in separate buffers would save the copy, but would double the number of views
in each step of a reduced-TP replica. A worker that keeps nothing, or whose optimizer shard gets new
boundaries, receives its whole next state and temporarily holds two states.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import torch

from everstep.ntp.uneven.layout.buckets import Boxes
from everstep.ntp.uneven.model.local_shards import LocalShards, StateBlock, common_views

FlatState = tuple[LocalShards, list[torch.Tensor]]
"""The layout of a rank's shards, and the flat buffers with that layout, one for each kind of state,
such as weights or Adam moments."""


class LayoutChange:
    """The change of a rank's weights and optimizer state from one parallel layout to the next.

    `present` is the current state, and `following` is the next one, whose buffers are not allocated
    yet. `self.gained` has the receive buffers for the elements that this rank lacks, with one list
    for the weights and one for each Adam moment.
    """

    def __init__(self, present: FlatState, following: FlatState, gained: Sequence[Boxes]) -> None:
        self._present, self._following = present, following
        self._buffers: list[torch.Tensor] = []
        self.gained: list[list[StateBlock]] = []
        for shards, old in zip(following[0].kinds, present[1], strict=False):
            specs = [placement.spec for placement in shards.placements]
            boxes = [(s, box) for move in gained for s in specs for box in move.get(s.name, ())]
            sizes = [box.size for _, box in boxes]
            self._buffers.append(buffer := old.new_empty(sum(sizes)))
            places = zip(boxes, buffer.split(sizes), strict=True)
            self.gained.append([StateBlock(s, box, e.view(box.shape)) for (s, box), e in places])

    def complete(self) -> None:
        """Allocate and fill the state buffers of the new layout, and free those of the old one."""
        (present, olds), (following, news) = self._present, self._following
        kinds = zip(present.kinds, following.kinds, olds, self._buffers, self.gained, strict=False)
        for old_map, new_map, old, received, gained in kinds:
            news.append(new_map.new_buffer(old.dtype, old.device))
            blocks = new_map.blocks(news[-1])
            missing = new_map.elements
            for had in (old_map.blocks(old), gained):
                targets = common_views([blocks], _boxes(had))
                for view, values in zip(targets, common_views([had], _boxes(blocks)), strict=True):
                    missing -= view.copy_(values).numel()
            assert missing == 0, f"{missing} elements were neither kept nor gained"
            free(old)
            free(received)


def _boxes(blocks: Sequence[StateBlock]) -> Boxes:
    boxes = defaultdict(list)
    for block in blocks:
        boxes[block.spec.name].append(block.box)
    return boxes


def free(buffer: torch.Tensor) -> None:
    """Release a buffer's memory at once, even if it is still referenced. Do not read it afterwards.

    A model in a reference cycle would otherwise keep the memory until the garbage collector runs.
    """
    buffer.untyped_storage().resize_(0)
