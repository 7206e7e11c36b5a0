"""Any number of ranks can read what any other number wrote."""

import io
from functools import partial
from itertools import chain

import msgspec
import pytest
import torch
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st

from everstep.trainer.base.errors import is_lost_peer
from everstep.trainer.features.snapshots.shards import restore, snapshot_layout
from everstep.trainer.features.snapshots.shards.snapshot_layout import (
    Form,
    Index,
    Region,
    divide,
    lay_out,
    view_of,
)
from everstep.trainer.features.snapshots.shards.state_entries import as_tensors, from_tensors

FORM = Form("torch.float32", False)


class Written:
    """A snapshot of `tensors`, which so many ranks had alike."""

    def __init__(self, tensors, world_size):
        self.world_size, self.shares = world_size, []
        for rank in range(world_size):
            entries, size = lay_out(own := share_of(tensors, rank, world_size))
            memory = torch.zeros(size, dtype=torch.uint8)
            views = snapshot_layout.in_segments(view_of(entry, memory) for entry in entries)
            pieces = snapshot_layout.in_segments(each.values for each in own)
            for view, piece in zip(chain(*views), chain(*pieces), strict=True):
                view.copy_(piece)
            self.shares.append((entries, memory.numpy().tobytes()))

    def index(self, rank):
        entries = msgspec.Raw(msgspec.msgpack.encode(self.shares[rank][0]))
        return msgspec.msgpack.encode(Index("", entries, b"", (), False))

    def read(self, rank, ranges):
        for offset, into in ranges:
            into[:] = self.shares[rank][1][offset : offset + len(into)]


def share_of(tensors, rank, world_size):
    owned = divide([len(each) for each in tensors], rank, world_size)
    return [
        Region(str(number), "weight", FORM, own.start, tensor[own.start : own.stop])
        for number, (tensor, own) in enumerate(zip(tensors, owned, strict=True))
        if own
    ]


@given(st.lists(st.integers(1, 40), min_size=1, max_size=6), st.integers(1, 7), st.integers(1, 7))
def test_each_element_is_saved_once_and_read_by_its_new_owner(sizes, writers, readers):
    saved = torch.arange(float(sum(sizes))).split(sizes)
    loaded = torch.full((sum(sizes),), -1.0)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(snapshot_layout, "SEGMENT_BYTES", 24)
        patched.setattr(restore, "BATCH_BYTES", 36)
        written = Written(saved, writers)
        for rank in range(readers):
            own = share_of(loaded.split(sizes), rank, readers)
            reading = restore.Restore(written, rank, readers)
            assert len(reading.differing(own)) == len(own)
            reading.read(own)
            assert not reading.differing(own)
            changed = [each._replace(values=each.values.clone()) for each in own]
            for each in changed:
                each.values[-1] += 1
            assert len(reading.differing(changed)) == len(own)
    assert sum(entry.count for entries, _ in written.shares for entry in entries) == sum(sizes)
    assert torch.equal(loaded, torch.cat(saved))


@pytest.mark.parametrize(("writers", "readers"), [(1, 2), (3, 2), (4, 1)])
def test_the_readers_together_see_the_values_of_every_writer(writers, readers):
    written = Written([torch.ones(4)], writers)
    written.index = partial(with_values, written.index)
    shares = (restore.Restore(written, rank, readers).share_of_values() for rank in range(readers))
    assert sorted(values["rank"] for share in shares for _, values, _ in share) == [*range(writers)]


def with_values(index_of, rank):
    torch.save(({"rank": rank}, {}), values := io.BytesIO())
    index = msgspec.msgpack.decode(index_of(rank), type=Index)
    return msgspec.msgpack.encode(msgspec.structs.replace(index, values=values.getvalue()))


def test_a_larger_model_is_refused():
    reading = restore.Restore(Written([torch.ones(4)], 2), 0, 1)
    with pytest.raises(restore.SnapshotMismatch, match="lacks weight of 0, elements"):
        reading.read(share_of([torch.ones(5)], 0, 1))


def test_numbers_and_lists_in_an_optimizers_state_come_back():
    state = {"step": 2**40 + 1, "rate": 0.1, "factors": [torch.ones(n) for n in range(12)]}
    restored = {k: v for key, value in state.items() for k, v in as_tensors(key, value).items()}
    from_tensors(restored)
    assert repr(sorted(restored.items())) == repr(sorted(state.items()))
    with pytest.raises(TypeError, match="'history' is a dict"):
        as_tensors("history", {})


@pytest.mark.parametrize(
    ("error", "is_lost"),
    [
        (dist.DistBackendError("NCCL error: ncclRemoteError"), True),
        (RuntimeError("[../gloo/transport/tcp/pair.cc:534] Connection closed by peer"), True),
        (dist.DistBackendError("NCCL error: ncclInvalidUsage"), False),
        (RuntimeError("DataLoader timed out after 5 seconds"), False),
        (ConnectionResetError("by the script's own server"), False),
    ],
)
def test_only_a_lost_peer_is_no_error_of_the_script(error, is_lost):
    assert is_lost_peer(error) is is_lost
