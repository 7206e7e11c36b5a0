"""The gradient sync and the parameter gather over emulated NCCL, against dense sums."""

import threading

import pytest
import torch
from test_gradient_sync import (
    DRILLS,
    JOBS,
    ONE,
    REPORTS,
    SOME,
    Drill,
    check_loss_beside_shards,
    check_same_bits,
    check_step,
    check_sync,
    holding_rank,
    job_of,
    joined,
)

from tests.own_loop.cuda.test_nccl_rules import wait_until_busy

pytestmark = pytest.mark.chaos


@pytest.mark.parametrize("name", JOBS)
def test_sums_and_parameters_are_exact_on_every_rank(cluster, name):
    check_sync(cluster, JOBS[name], drills=DRILLS)


@pytest.mark.parametrize("name", ["mirrors_and_an_odd_whole_guest", "2+2+1"])
def test_all_copies_get_the_same_bits(cluster, name):
    check_same_bits(cluster, JOBS[name])


@pytest.mark.parametrize("holders", [((0,), (1,)), ()])
def test_a_replica_that_is_held_keeps_its_gradients(cluster, holders):
    job = job_of(2, (0,), (0,), (1,), holders=holders)
    check_step(job, cluster.run(holding_rank, 3, job, True), Drill(0, SOME))


@pytest.mark.parametrize("holders", [((1, 2), (0, 3)), ((0, 2), (3, 4))], ids=["owner", "guest"])
def test_a_peer_is_lost_within_a_bucket(cluster, holders):
    check_loss_beside_shards(cluster, holders, REPORTS - 15)


def held_before_the_gather(rank):
    """One of two owners of a shard, after a step in which their groups connected."""
    job, groups = job_of(1, (0,), (0,), holders=((0,), (1,))), rank.groups()
    slot = joined(rank, groups, job, job.layout.slots()[rank.rank], ONE)
    slot.compute(Drill(0, ONE))
    slot.finish()
    torch.cuda.synchronize()
    return slot, groups, rank.store()


def gather(slot):
    slot.begin(Drill(1, ONE), held=lambda: True)
    slot.model()


def the_own_gather_is_aborted(rank):
    slot, groups, store = held_before_the_gather(rank)
    if rank.rank == 1:
        store.wait(["aborted"])
        return False
    gather(slot)
    wait_until_busy(1)
    groups.abort()
    # The stream continues without an error, and without the other shard.
    torch.cuda.synchronize()
    store.set("aborted", "")
    return slot.sync.unmixed


def a_peer_is_aborted_before_it_confirms(rank):
    slot, groups, store = held_before_the_gather(rank)
    if rank.rank == 1:
        slot.begin(Drill(1, ONE), held=lambda: True)
        store.wait(["gathered"])
        groups.abort()
        return slot.sync.unmixed
    gather(slot)
    torch.cuda.current_stream().synchronize()
    store.set("gathered", "")
    # The only kernel that can be running now is that of the receipt.
    told = threading.Thread(target=lambda: (wait_until_busy(1), groups.abort()))
    told.start()
    is_kept = slot.sync.unmixed
    told.join()
    return is_kept


def a_peer_has_to_answer_before_its_gather_ends(rank):
    slot, _, store = held_before_the_gather(rank)
    if rank.rank == 0:
        gather(slot)
        slot.sync.forget()
        slot.sync.begin(1, lambda: True)
        store.set("answered", "")
    else:
        store.wait(["answered"])
        gather(slot)
        torch.cuda.current_stream().synchronize()
    return slot.sync.unmixed


@pytest.mark.parametrize(
    "story",
    [
        the_own_gather_is_aborted,
        a_peer_is_aborted_before_it_confirms,
        a_peer_has_to_answer_before_its_gather_ends,
    ],
)
def test_no_gradients_are_kept_unless_all_ranks_confirmed_their_parameters(cluster, story):
    assert cluster.run(story, 2) == [False, False]
