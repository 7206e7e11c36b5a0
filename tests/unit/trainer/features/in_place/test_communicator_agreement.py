"""Ranks find out by addition which communicators are in step, and reuse torch's C++ backends."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from everstep.trainer.base.errors import Interrupted
from everstep.trainer.base.signed_store import SignedStore
from everstep.trainer.features.in_place.communicators import agreement, c10d
from everstep.trainer.features.in_place.communicators.agreement import Inventory
from everstep.trainer.features.in_place.communicators.communicator import WHOLE
from everstep.trainer.features.in_place.communicators.gate import Gate
from everstep.trainer.features.in_place.communicators.tally import MODULUS, Tally


def are_in_step(tallies, collectives=(5, 5, 5)):
    return sum(map(Tally.share, tallies, collectives)) % MODULUS == 0


@pytest.fixture
def tallies():
    return [Tally(rank, 3) for rank in range(3)]


def test_all_members_must_have_launched_the_same_collectives(tallies):
    assert are_in_step(tallies)
    assert not are_in_step(tallies, (4, 5, 6))
    assert not are_in_step(tallies[1:])
    tallies[0].common_bytes += 4
    assert not are_in_step(tallies)


@pytest.mark.parametrize(
    ("received", "matches"),
    [([(0, 8)], True), ([], False), ([(2, 8)], False), ([(0, 4)], False), ([(0, 4)] * 2, False)],
)
def test_a_send_needs_a_receive_from_its_source_with_its_size(tallies, received, matches):
    tallies[0].add_message(0, 1, 8)
    for source, size in received:
        tallies[1].add_message(source, 1, size)
    assert are_in_step(tallies) == matches


def test_all_ranks_learn_only_of_the_broken_communicators(monkeypatch):
    monkeypatch.setattr(agreement, "FAN_IN", 3)
    store = SignedStore(dist.HashStore(), "token", 2)

    def agree(rank):
        row, column = divmod(rank, 4)
        shares = {row: Tally(column, 4).share(9), 10 + column: Tally(row, 5).share(rank == 19)}
        return agreement.of_world(store, rank, 20, Inventory(shares) if rank else Inventory())

    with ThreadPoolExecutor(20) as threads:
        assert [set(it.shares) for it in threads.map(agree, range(20))] == [{0, 10, 13}] * 20


def test_a_group_that_only_some_replicas_use_does_not_connect_early():
    groups = ("TP", 4, [WHOLE]), ("logs", 4, [WHOLE]), ("logs", 4, [])
    merged = Inventory.merged([Inventory.of_group(*it) for it in groups])
    assert [merged.channels(it, 3) for it in ("TP", "logs")] == [{WHOLE}, set()]


def test_pairs_connect_early_only_in_a_small_group_of_the_same_size():
    pipeline = Inventory.of_group("PP", 4, [(0, 2)])
    assert [pipeline.channels("PP", size) for size in (4, 6)] == [{(0, 2)}, set()]
    assert not Inventory.of_group("world", 1024, [(0, 512)]).used


def test_a_barrier_names_the_gpu_that_torch_would_guess(monkeypatch):
    monkeypatch.setattr(dist.distributed_c10d, "BarrierOptions", dist.BarrierOptions)
    c10d.run_barriers_on(lambda: 7)
    group = SimpleNamespace(barrier=lambda opts: opts, bound_device_id=torch.device("cpu"))
    assert dist.barrier(group, async_op=True).device_ids == [7]
    assert dist.barrier(group, async_op=True, device_ids=[0]).device_ids == [0]


def test_the_gate_lets_an_open_batch_end_and_refuses_the_next():
    gate, launched = Gate({}), []
    for name in c10d.START_BATCH, "send", c10d.END_BATCH:
        gate.launch("group", name, lambda _: launched.append(gate.wait_for_launches(0)))
        gate.is_closed = True
    with pytest.raises(Interrupted):
        gate.launch("group", c10d.START_BATCH, pytest.fail)
    assert launched == [False] * 3 and gate.wait_for_launches(0)
