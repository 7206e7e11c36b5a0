"""Ranks keep the communicators that are whole and in step, and get out of all the others."""

from functools import partial

import numpy as np
import psutil
import pytest
import torch
import torch.distributed as dist

from everstep.trainer.features.in_place.communicators import status, teardown
from everstep.trainer.features.in_place.communicators.keeper import settle
from tests.e2e.torchrun.jobs import until
from tests.gpu.real_nccl.bare_ranks import (
    GROUPS,
    IS_EAGER,
    IS_NCCL2,
    IS_OLDEST_TORCH,
    play,
    together,
)
from tests.gpu.real_nccl.operations import (
    PAIR,
    forget_groups,
    launch_only,
    message,
    set_seconds,
    sum_in_new_group,
    sums,
)

GRID = {"rows": [[0, 1], [2, 3]], "columns": [[0, 2], [1, 3]], "unused": [[0, 1, 2, 3]]}


def wait_in_store():
    dist.distributed_c10d._get_default_store().get("never")


def wait_in_gloo():
    GROUPS["work"].wait()


def launch_in_gloo():
    GROUPS["work"] = dist.all_reduce(torch.ones(1), group=GROUPS["gloo"], async_op=True)


def resources():
    forget_groups()
    free, total = torch.cuda.mem_get_info()
    return psutil.Process().num_fds(), psutil.Process().num_threads(), total - free


def drop_work(kind):
    tensor = torch.ones(1 << 20, device="cuda")
    operation, peer = (dist.irecv, 0) if dist.get_rank() else (dist.isend, 1)
    if kind == "batch":
        dist.batch_isend_irecv([dist.P2POp(operation, tensor, peer)])
    elif kind == "message":
        operation(tensor, peer)
    elif kind == "coalesced":
        with dist._coalescing_manager(dist.group.WORLD, async_ops=True) as GROUPS["work"]:
            dist.all_reduce(tensor)
    elif kind == "held":
        GROUPS["work"] = dist.all_reduce(tensor, async_op=True)
    else:
        dist.all_reduce(tensor, async_op=True)


def pass_device_id():
    device = torch.device("cuda", torch.cuda.current_device())
    dist.init_process_group = partial(dist.init_process_group, device_id=device)


def backend_class():
    return type(GROUPS["pair"]._get_backend(torch.device("cuda"))).__name__


def break_aborts():
    def abort(_backend):
        raise dist.DistBackendError("the abort timed out")

    type(GROUPS["world"]._get_backend(torch.device("cuda"))).abort = abort


def a_spare_replaces_rank_0_and_connects_only_the_groups_in_use(job):
    lost, *survivors, spare = job.processes
    assert job.begin([lost, *survivors], GRID) == (0, 6 if IS_EAGER else 0)
    before = together([lost, *survivors], sums, "world", "rows", "columns")
    lost.kill()
    # The intact row's collective is queued behind one that only an abort ends.
    for name in "columns", "rows", "world":
        together(survivors, launch_only, name)
    job.stop(survivors, [lost])
    survivors[0].start(sums, "columns")
    assert "Interrupted" in str(survivors[0].outcome())
    together(survivors, settle)
    assert job.begin([spare, *survivors], GRID) == (2, 3 + IS_EAGER)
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
    assert job.begin(world, GRID) == (2, 3 + IS_EAGER)
    assert together(world, sums, "world", "columns") == [[10, 4], [10, 6]] * 2


def waits_end_in_gloo_in_a_store_and_for_a_first_connection(job):
    *survivors, hung = world = job.processes[:4]
    job.begin(world, {"gloo": [[0, 3]]})
    together(world, settle)
    job.begin(world, {"gloo": [[0, 3]]})
    survivors[0].run(launch_in_gloo)
    waits = [wait_in_gloo], [wait_in_store], [sum_in_new_group]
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
    for _ in range(4):
        assert job.begin(world, PAIR | {"gloo": [[0, 1]]})[0] == 0
        together(world, sums, "world", "pair", "gloo")
        world[0].run(launch_only, "world")
        world[1].run(launch_only, "pair")
        job.stop(world, abort_all=True)
        together(world, settle)
        seen.append(together(world, resources))
    # NCCL does not join all of its threads.
    until(lambda: (np.array(together(world, resources)) <= seen[0]).all(), lambda: seen, 30)


def a_rank_whose_abort_fails_cannot_stay(job):
    job.begin(world := job.processes[:1], {})
    together(world, sums, "world")
    together(world, break_aborts)
    job.stop(world, abort_all=True)
    world[0].start(settle)
    assert "CannotStay: aborting a communicator raised" in str(world[0].outcome())


def communicators_hold_no_tensor_that_nobody_waited_for(job):
    world = job.processes[:2]
    for kind in "dropped", "held", "coalesced", "batch", "message":
        for abort_all in False, not (IS_OLDEST_TORCH and kind == "message"):
            job.begin(world, {})
            together(world, drop_work, kind)
            job.stop(world, abort_all=abort_all)
            together(world, settle)
            together(world, forget_groups)
            assert max(together(world, torch.cuda.memory_allocated)) < 1 << 20, (kind, abort_all)


def a_script_that_passes_device_id_recovers_on_torchs_own_backend(job):
    *survivors, lost = world = job.processes[:3]
    together(world, pass_device_id)
    job.begin(world, PAIR)
    together(world, sums, "world")
    together(survivors, sums, "pair")
    expected = ["ProcessGroupNCCL2" if IS_NCCL2 else "ProcessGroupNCCL"] * 2
    assert together(survivors, backend_class) == expected
    lost.kill()
    together(survivors, launch_only, "world")
    job.stop(survivors, [lost])
    together(survivors, settle)
    assert job.begin(survivors, PAIR)[0] == IS_NCCL2
    assert together(survivors, sums, "world", "pair") == [[3, 3]] * 2
    assert together(survivors, backend_class) == expected


def a_kept_communicator_names_its_first_unfinished_collective(job):
    job.begin(world := job.processes[:2], PAIR)
    together(world, sums, "world", "pair")
    together(world, settle)
    job.begin(world, PAIR)
    together(world, sums, "world", "pair")
    finished = world[0].run(status.collectives_begun)["pair (1)"]
    for _ in range(3):
        world[0].run(launch_only, "pair")
    until(lambda: world[0].run(status.first_unfinished) == {"pair (1)": finished + 1}, seconds=60)


@pytest.mark.parametrize(
    "scenario",
    [
        a_spare_replaces_rank_0_and_connects_only_the_groups_in_use,
        pytest.param(
            an_unanswered_collective_or_message_costs_only_its_communicator,
            marks=pytest.mark.skipif(IS_OLDEST_TORCH, reason="it cannot abort such messages"),
        ),
        ranks_keep_their_groups_under_other_numbers_after_a_pause,
        waits_end_in_gloo_in_a_store_and_for_a_first_connection,
        a_member_that_dies_unnoticed_holds_nobody_up,
        a_script_that_destroys_its_groups_while_it_unwinds_keeps_them,
        recoveries_leave_no_descriptors_or_threads,
        a_rank_whose_abort_fails_cannot_stay,
        communicators_hold_no_tensor_that_nobody_waited_for,
        a_script_that_passes_device_id_recovers_on_torchs_own_backend,
        a_kept_communicator_names_its_first_unfinished_collective,
    ],
)
def test_communicators(scenario, monkeypatch):
    monkeypatch.setenv("TORCH_NCCL_TRACE_BUFFER_SIZE", "2000")
    play(scenario)
