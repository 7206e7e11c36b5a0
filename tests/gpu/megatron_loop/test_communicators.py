"""Ranks keep the communicators that are whole and in step, and get out of all the others."""

import gc
import threading

import psutil
import pytest
import torch
import torch.distributed as dist

from everstep.trainer.megatron_loop.communicators import teardown
from everstep.trainer.megatron_loop.communicators.keeper import settle
from tests.emulator.forking import call
from tests.gpu.megatron_loop.bare_ranks import GROUPS, Job, together

GRID = {"rows": [[0, 1], [2, 3]], "columns": [[0, 2], [1, 3]], "unused": [[0, 1, 2, 3]]}
PAIR = {"pair": [[0, 1]]}


def launch(name):
    tensor = torch.full([1], dist.get_rank() + 1, device="cpu" if name == "gloo" else "cuda")
    dist.all_reduce(tensor, group=GROUPS[name])
    return tensor


def launch_only(name):
    launch(name)


def sums(*names):
    return [launch(name).item() for name in names]


def message(name, is_batched=False, waits=True):
    """The group's first rank sends 7 to its second."""
    rank = (group := GROUPS[name]).rank()
    tensor, peer = torch.full([1], 7 - rank, device="cuda"), dist.get_global_rank(group, 1 - rank)
    operation = dist.irecv if rank else dist.isend
    if is_batched:
        (work,) = dist.batch_isend_irecv([dist.P2POp(operation, tensor, peer, group)])
    else:
        work = operation(tensor, peer, group)
    work.wait()
    return tensor.item() if waits else None


def set_seconds(name, seconds):
    setattr(teardown, name, seconds)


def wait_in_store():
    dist.distributed_c10d._get_default_store().get("never")


def wait_in_gloo():
    GROUPS["work"].wait()


def launch_in_gloo():
    GROUPS["work"] = dist.all_reduce(torch.ones(1), group=GROUPS["gloo"], async_op=True)


def resources():
    GROUPS.clear()
    gc.collect()
    for thread in set(threading.enumerate()):
        if thread.name == "NCCL":
            thread.join()
    return psutil.Process().num_fds(), threading.active_count()


def break_aborts():
    def abort(_backend):
        raise dist.DistBackendError("the abort timed out")

    dist.ProcessGroupNCCL.abort = abort


def a_spare_replaces_rank_0_and_connects_only_the_groups_in_use(job):
    lost, *survivors, spare = job.processes
    assert job.begin([lost, *survivors], GRID) == (0, 0)
    before = together([lost, *survivors], sums, "world", "rows", "columns")
    lost.kill()
    # The intact row's collective is queued behind one that only an abort ends.
    for name in "columns", "rows", "world":
        together(survivors, launch_only, name)
    job.stop(survivors, [lost])
    survivors[0].start(sums, "columns")
    assert "Interrupted" in str(survivors[0].outcome())
    together(survivors, settle)
    assert job.begin([spare, *survivors], GRID) == (2, 3)
    assert together([spare, *survivors], sums, "world", "rows", "columns") == before
    # A kept backend connects again, although its first store is gone.
    assert together([spare, *survivors], message, "rows") == [7] * 4


def an_unanswered_collective_or_message_costs_only_its_communicator(job):
    world = job.processes[:2]
    job.begin(world, PAIR)
    for ahead in (launch_only, "pair"), (message, "pair", False, False), (message, "pair", 1, 0):
        for process in world:
            assert together(world, sums, "world", "pair") == [[3, 3]] * 2
            for is_batched in False, True:
                assert together(world, message, "pair", is_batched) == [7, 7]
            process.run(*ahead)
            job.stop(world)
            together(world, settle)
            assert job.begin(world, PAIR) == (1, 1)
            assert job.reasons == {teardown.OUT_OF_STEP}


def ranks_keep_their_groups_under_other_numbers_after_a_pause(job):
    world = job.processes[:4]
    job.begin(world, GRID)
    together(world, sums, "world", "rows", "columns")
    together(world, settle)
    assert job.begin(world[2:], {"rows": [[0, 1]]}) == (1, 1)
    assert together(world[2:], sums, "world", "rows") == [[3, 3]] * 2
    together(world[2:], settle)
    # Only the two that rested still have the old world and columns.
    assert job.begin(world, GRID) == (2, 3)
    assert together(world, sums, "world", "columns") == [[10, 4], [10, 6]] * 2


def waits_end_in_gloo_in_a_store_and_for_a_first_connection(job):
    *survivors, hung = world = job.processes[:4]
    job.begin(world, {"gloo": [[0, 3]]})
    survivors[0].run(launch_in_gloo)
    waits = [wait_in_gloo], [wait_in_store], [sums, "world"]
    for process, wait in zip(survivors, waits, strict=True):
        process.start(*wait)
    job.stop(survivors, [hung])
    assert all(isinstance(process.outcome(), Exception) for process in survivors)
    together(survivors, settle)
    job.begin(survivors, {"gloo": [[0, 1, 2]]})
    assert together(survivors, sums, "world", "gloo") == [[6, 6]] * 3


def a_member_that_dies_unnoticed_holds_nobody_up(job):
    survivor, *others = job.processes
    for limit, other in zip(("ANSWER_SECONDS", "DRAIN_SECONDS"), others, strict=False):
        job.begin([survivor, other], {})
        assert together([survivor, other], sums, "world") == [[3]] * 2
        other.kill()
        survivor.run(launch_only, "world")
        survivor.run(set_seconds, limit, 0.05)
        if limit == "ANSWER_SECONDS":
            job.stop([survivor])
        survivor.run(settle)


def a_script_that_destroys_its_groups_while_it_unwinds_keeps_them(job):
    job.begin(world := job.processes[:2], PAIR)
    together(world, sums, "world", "pair")
    job.stop(world)
    together(world, dist.destroy_process_group)
    together(world, settle)
    assert job.begin(world, PAIR) == (2, 0)
    assert together(world, sums, "world", "pair") == [[3, 3]] * 2


def recoveries_leave_no_descriptors_or_threads(job):
    world, seen = job.processes[:2], []
    for _ in range(3):
        assert job.begin(world, PAIR | {"gloo": [[0, 1]]})[0] == 0
        together(world, sums, "world", "pair", "gloo")
        job.stop(world, abort_all=True)
        together(world, settle)
        seen.append(together(world, resources))
    assert seen[0] == seen[-1], seen


def a_rank_whose_abort_fails_cannot_stay(job):
    job.begin(world := job.processes[:1], {})
    together(world, break_aborts)
    world[0].start(settle)
    assert "CannotStay: aborting a communicator raised" in str(world[0].outcome())


def play(scenario):
    # A busy machine must not decide what is kept.
    teardown.ANSWER_SECONDS = teardown.DRAIN_SECONDS = 600
    gc.freeze()
    scenario(Job(processes=5))


@pytest.mark.parametrize(
    "scenario",
    [
        a_spare_replaces_rank_0_and_connects_only_the_groups_in_use,
        an_unanswered_collective_or_message_costs_only_its_communicator,
        ranks_keep_their_groups_under_other_numbers_after_a_pause,
        waits_end_in_gloo_in_a_store_and_for_a_first_connection,
        a_member_that_dies_unnoticed_holds_nobody_up,
        a_script_that_destroys_its_groups_while_it_unwinds_keeps_them,
        recoveries_leave_no_descriptors_or_threads,
        a_rank_whose_abort_fails_cannot_stay,
    ],
)
def test_communicators(scenario):
    call(play, scenario, gpus=5)
