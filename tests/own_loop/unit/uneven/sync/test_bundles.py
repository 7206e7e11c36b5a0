"""Bundles against views taken one by one, and both ends of a message against each other."""

import torch
from dense import ADAM, cut, layout_of
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from everstep.ntp.common.send_recv import Message
from everstep.ntp.layout.roles import Roles, part_of
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.ntp.uneven.sync.bundles import Bundle, Peers
from everstep.trainer.own_loop.step.optim import Optimizer
from everstep.trainer.own_loop.step.shard_state import ShardState
from tests.own_loop.unit.uneven.layout.test_buckets import SHAPE, numbered, tensors

CPU = torch.device("cpu")


@st.composite
def views(draw: st.DrawFn) -> tuple[Tensor, list[Tensor]]:
    """A numbered buffer and disjoint views of it, in order of storage or not, some with gaps."""
    shapes = st.sampled_from([(1, 4, 2), (2, 3, 2), (2, 3, 3), (3, 1, 1)])
    sizes = draw(st.lists(shapes, min_size=1, max_size=8))
    flat = torch.arange(float(sum(rows * columns for rows, columns, _ in sizes)))
    found, start = [], 0
    for rows, columns, taken in sizes:
        found.append(flat[start : start + rows * columns].view(rows, columns)[:, :taken])
        start += rows * columns
    return flat, draw(st.permutations(found)) if draw(st.booleans()) else found


@settings(derandomize=True)
@given(views())
def test_a_bundle_is_its_views_one_after_another(case: tuple[Tensor, list[Tensor]]) -> None:
    flat, found = case
    numbers = torch.cat([view.reshape(-1) for view in found])
    bundle = Bundle(3, found)
    packed = bundle.packed()
    assert packed.peer == 3 and torch.equal(packed.tensor, numbers)
    is_one_run = len(found) == 1 and found[0].is_contiguous()
    assert (packed.tensor.data_ptr() == found[0].data_ptr()) is is_one_run

    wanted = flat.clone()
    wanted[numbers.long()] += numbers + 0.5
    bundle.add(Message(3, numbers + 0.5))
    assert torch.equal(flat, wanted)

    wanted[numbers.long()] = -numbers
    arrived = bundle.packed(bundle.empty())
    arrived.tensor.copy_(-numbers)
    bundle.store(arrived)
    assert torch.equal(flat, wanted)


@settings(derandomize=True, max_examples=25)
@given(tensors(), st.sampled_from([(), ((0,), (1,)), ((2,), (0,), (1,))]), st.data())
def test_a_guest_and_its_hosts_form_the_same_messages_of_all_its_elements(specs, holders, data):
    prepare()
    active = st.sets(st.integers(0, 2), min_size=1).map(lambda slots: tuple(sorted(slots)))
    layout = layout_of(SHAPE, 3, *[data.draw(active)] * 3, data.draw(active))
    roles, ranks = Roles.of(layout, holders), {ref: n for n, ref in enumerate(layout.slots())}
    specs, size, messages = (
        [each for each in specs if each.axis],
        data.draw(st.integers(1, 300)),
        {},
    )
    whole = {spec: numbered(spec) + 1000 * number for number, spec in enumerate(specs)}
    for ref, rank in ranks.items():
        replica, part = layout.replica(ref.replica), part_of(holders, ref.replica)
        state = ShardState(
            specs, replica, ref.slot, torch.float64, CPU, part=part, bucket_elements=size
        )
        optimizer = Optimizer(state, {}, torch.float64, ADAM)
        for spec in specs:
            optimizer.gradient(spec.name).copy_(cut(spec, replica, ref.slot, whole[spec]).flatten())
        for turn, bucket in enumerate(optimizer.buckets):
            for each in Peers(layout, roles, ref, ranks).bundles(bucket, bucket.gradients, turn):
                messages[rank, each.peer, turn] = each.packed().tensor.tolist()
    assert messages == {(peer, rank, turn): it for (rank, peer, turn), it in messages.items()}
    everything = sorted(n for each in whole.values() for n in each.flatten().tolist())
    for guest in roles.guests:
        own = {rank for ref, rank in ranks.items() if ref.replica == guest}
        assert sorted(n for key, it in messages.items() if key[0] in own for n in it) == everything
