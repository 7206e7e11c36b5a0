"""After a network error, a rank either stays and can use NCCL again, or asks to be replaced."""

import os
import signal

import pytest
import torch
import torch.distributed as dist

from everstep.trainer.base.errors import is_lost_peer
from everstep.trainer.features.in_place.communicators import status, teardown
from everstep.trainer.features.in_place.communicators.communicator import Communicator
from everstep.trainer.features.in_place.communicators.keeper import settle
from tests.e2e.torchrun.jobs import until
from tests.gpu.real_nccl.bare_ranks import IS_NCCL2, IS_OLDEST_TORCH, GaveUp, play, together
from tests.gpu.real_nccl.operations import (
    PAIR,
    break_network,
    forget_groups,
    launch_only,
    message,
    set_seconds,
    sum_in_new_group,
    sums,
)


def ones(size=2):
    return torch.ones(size, device="cuda")


def coalesced():
    with dist._coalescing_manager(dist.group.WORLD):
        dist.reduce_scatter_tensor(ones(1), ones())


SINGLE_CALLS = {
    "all_reduce": lambda: dist.all_reduce(ones()),
    "broadcast": lambda: dist.broadcast(ones(), 0),
    "all_gather": lambda: dist.all_gather_into_tensor(ones(), ones(1)),
    "barrier": lambda: dist.barrier(device_ids=[torch.cuda.current_device()]),
}
GROUPED_CALLS = {
    "all_to_all": lambda: dist.all_to_all_single(ones(), ones(), [1, 1], [1, 1]),
    "gather": lambda: dist.gather(ones(), None if dist.get_rank() else [ones(), ones()]),
    "message": lambda: message("world", False, False),
    "batch": lambda: message("world", True, False),
}
if IS_NCCL2:
    # The older backend aborts the process in these, which test_jobs.py covers.
    GROUPED_CALLS["coalesced"] = coalesced
    GROUPED_CALLS["uneven"] = lambda: dist.all_gather([ones(1), ones(2)], ones(dist.get_rank() + 1))


def exchange(kind):
    (SINGLE_CALLS | GROUPED_CALLS)[kind]()


def finds_lost_peer(kind):
    try:
        exchange(kind)
    except RuntimeError as error:
        assert is_lost_peer(error), error
        return True
    return False


def leaves(process):
    """Return why the process gives up while it leaves its groups, or "" if it stays."""
    process.start(settle)
    outcome = process.outcome()
    assert outcome is None or isinstance(outcome, GaveUp), outcome
    return str(outcome or "")


def launch_fails(job, kind):
    job.begin(world := job.processes[:2], {})
    together(world, exchange, kind)
    together(world, torch.cuda.synchronize)
    world[0].run(break_network)
    assert world[0].run(finds_lost_peer, kind)
    job.stop(world, abort_all=True)
    if why := leaves(world[0]):
        world[0] = job.processes[2]
    assert why == ("" if IS_NCCL2 or kind in SINGLE_CALLS else teardown.OPEN_GROUP)
    assert not leaves(world[1])
    job.begin(world, {})
    together(world, exchange, kind)
    assert together(world, sums, "world") == [[3]] * 2


@pytest.mark.parametrize("kind", SINGLE_CALLS | GROUPED_CALLS)
def test_a_failed_launch_is_a_lost_peer_and_spoils_no_later_run(kind):
    play(launch_fails, kind)


def socket_closes(job):
    lost, survivor = world = job.processes[:2]
    job.begin(world, {})
    together(world, sums, "world")
    lost.kill()
    until(lambda: survivor.run(finds_lost_peer, "all_reduce"), seconds=30)
    job.stop([survivor], [lost])
    assert not leaves(survivor)


@pytest.mark.skipif(IS_OLDEST_TORCH, reason="on the stubs, its NCCL does not notice the death")
def test_an_error_of_nccls_own_socket_transport_is_a_lost_peer(monkeypatch):
    monkeypatch.setenv("NCCL_P2P_DISABLE", "1")
    monkeypatch.setenv("NCCL_SHM_DISABLE", "1")
    play(socket_closes)


def idle_connection_breaks(job):
    job.begin(world := job.processes[:2], PAIR)
    together(world, sums, "world", "pair")
    world[0].run(break_network)
    together(world, settle)
    assert job.begin(world, PAIR) == (0, 2)
    assert together(world, sums, "world", "pair") == [[3, 3]] * 2


def test_a_communicator_that_broke_unnoticed_is_not_kept():
    play(idle_connection_breaks)


def watchdog_finds_error(job, folder):
    job.begin(world := job.processes[:2], {})
    together(world, sums, "world")
    for _ in range(3):
        world[0].run(launch_only, "world")
    world[0].run(break_network)
    until(lambda: world[0].run(status.failed_groups) == ["default_pg"])
    until(lambda: any(dump.stat().st_size for dump in folder.iterdir()))
    job.stop(world, abort_all=True)
    together(world, settle)
    # A backend's destructor waits for its watchdog, which would sleep a minute for each collective.
    together(world, forget_groups)


@pytest.mark.skipif(IS_OLDEST_TORCH, reason="its jobs recover in new processes if they dump")
def test_the_flight_recorder_writes_its_dump_and_delays_nothing(monkeypatch, tmp_path):
    monkeypatch.setenv("TORCH_NCCL_DUMP_ON_TIMEOUT", "1")
    monkeypatch.setenv("TORCH_NCCL_TRACE_BUFFER_SIZE", "2000")
    monkeypatch.setenv("TORCH_NCCL_DEBUG_INFO_TEMP_FILE", str(tmp_path / "dump"))
    play(watchdog_finds_error, tmp_path)


def report_launches(file):
    """From now on, `file` appears when a launch has got through the gate."""
    count = Communicator.count

    def counting(*args, **kwargs):
        count(*args, **kwargs)
        file.touch()

    Communicator.count = counting


def peer_is_lost_before_a_new_algorithm(job, file):
    survivor, lost = world = job.processes[:2]
    job.begin(world, PAIR)
    together(world, sums, "world", "pair")
    lost.kill()
    # The GPU is busy at first, but with another communicator.
    survivor.run(launch_only, "pair")
    survivor.run(set_seconds, "CONNECT_SECONDS", 0.5)
    survivor.run(set_seconds, "QUEUE_SECONDS", 600)
    survivor.run(report_launches, file)
    survivor.start(exchange, "all_to_all")
    until(file.exists)
    job.stop([survivor], [lost])
    assert str(survivor.outcome()) == teardown.STUCK_CONNECTING


def die_after_meeting():
    meet = Communicator._meet

    def meeting(*args):
        meet(*args)
        # The answer proves that the store has all of this rank's keys.
        dist.distributed_c10d._get_default_store().check(["any"])
        os.kill(os.getpid(), signal.SIGKILL)

    Communicator._meet = meeting


def report_meeting(file):
    meet = Communicator._meet
    Communicator._meet = lambda *args: (meet(*args), file.touch())


def peer_is_lost_in_init(job, file):
    survivor, lost = world = job.processes[:2]
    job.begin(world, {})
    survivor.run(set_seconds, "CONNECT_SECONDS", 0.5)
    survivor.run(report_meeting, file)
    lost.run(die_after_meeting)
    for process in world:
        process.start(sum_in_new_group)
    until(file.exists)
    job.stop([survivor], [lost])
    outcome = survivor.outcome()
    # NCCL or the store may notice the death first.
    assert str(outcome) == teardown.STUCK_CONNECTING or not leaves(survivor), outcome


@pytest.mark.parametrize("scenario", [peer_is_lost_before_a_new_algorithm, peer_is_lost_in_init])
def test_a_rank_that_is_stuck_connecting_gives_up_instead_of_crashing(scenario, tmp_path):
    play(scenario, tmp_path / "inside")


def launch_until_blocked(file):
    tensor = ones()
    for number in range(100_000):
        file.write_text(str(number))
        dist.all_reduce(tensor)


def queue_fills(job, file):
    survivor, lost = world = job.processes[:2]
    job.begin(world, {})
    together(world, exchange, "all_reduce")
    together(world, torch.cuda.synchronize)
    lost.kill()
    survivor.start(launch_until_blocked, file)
    seen = []
    until(lambda: file.exists() and (seen.append(file.read_text()) or seen.count(seen[-1]) > 10))
    job.stop([survivor], [lost])
    assert not isinstance(survivor.outcome(), GaveUp)
    assert not leaves(survivor)


def test_a_rank_stays_whose_launch_waits_for_room_in_cudas_queue(tmp_path):
    play(queue_fills, tmp_path / "launches")


def with_neighbor(peer, waits):
    work = (dist.irecv if dist.get_rank() == 1 else dist.isend)(ones(), peer)
    if waits:
        work.wait()
        torch.cuda.synchronize()


def middle_stage_waits(job):
    first, middle, last = world = job.processes[:3]
    job.begin(world, {})
    for peer in 0, 2:
        world[peer].start(with_neighbor, 1, True)
        middle.run(with_neighbor, peer, True)
        world[peer].outcome()
    for peer in 0, 2:
        middle.run(with_neighbor, peer, False)
    last.kill()
    job.stop([first, middle], [last])
    assert not leaves(first)
    assert bool(leaves(middle)) == IS_OLDEST_TORCH


def test_a_pipeline_stage_that_waits_for_both_neighbors_does_not_hang():
    play(middle_stage_waits)
