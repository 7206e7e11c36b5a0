"""In a recovery, Megatron's groups share communicators, connect late, or reduce in two stages."""

import threading

import pytest
import torch
import torch.distributed as dist

from everstep.trainer.features.in_place.communicators import keeper, status
from everstep.trainer.features.in_place.communicators.keeper import settle
from everstep.trainer.features.in_place.communicators.sharing import ACROSS_REPLICAS, REPLICA
from tests.e2e.torchrun.jobs import until
from tests.gpu.real_nccl.bare_ranks import GROUPS, IS_EAGER, play, together
from tests.gpu.real_nccl.operations import launch_only, message, sums

TENSOR, NORM = "TENSOR_MODEL_PARALLEL_GROUP", "INTRA_DISTRIBUTED_OPTIMIZER_INSTANCE_GROUP"
ROWS = [[0, 1], [2, 3]]
GRID = {
    ACROSS_REPLICAS: [[0, 2], [1, 3]],
    REPLICA: ROWS,
    TENSOR: ROWS,
    NORM: [[0, 1, 2, 3]],
    "EXPERT_TENSOR_PARALLEL_GROUP": ROWS,
}
IN_A_STEP = "world", TENSOR, ACROSS_REPLICAS, NORM, REPLICA
PAIRS = {REPLICA: [[0, 1]], TENSOR: [[0, 1]]}


def connected(world):
    return sum(it.kept + it.new for it in together(world, keeper.counts))


def small_collectives():
    rank = dist.get_rank()
    dist.barrier()
    largest, sent = torch.full([], rank, device="cuda"), torch.full([2], rank, device="cuda")
    dist.all_reduce(largest, dist.ReduceOp.MAX)
    dist.broadcast(sent, 2)
    gathered = torch.full([4], rank / 3 - 1, device="cuda")
    dist.all_gather_into_tensor(gathered, gathered[rank : rank + 1])
    dist.all_gather_object(objects := [None] * 4, "x" * rank)
    dist.gather_object(rank, plans := [None] * 4 if rank == 3 else None, dst=3)
    dist.scatter_object_list(part := [None], [*"abcd"], src=1)
    return largest.item(), sent.tolist(), gathered.tolist(), objects, plans, part, sums(NORM)


def sum_asynchronously():
    dist.all_reduce(total := torch.ones(1, device="cuda"), async_op=True).wait()
    return total.item()


def sum_in_a_thread(name):
    def run(gpu):
        torch.cuda.set_device(gpu)
        sums(name)

    thread = threading.Thread(target=run, args=[torch.cuda.current_device()])
    thread.start()
    thread.join()


def destroy(name):
    dist.destroy_process_group(GROUPS.pop(name))


def groups_of_the_same_ranks_share_a_communicator_through_two_kills(job):
    *world, spare = job.processes
    job.begin(world, GRID)
    before = together(world, sums, *IN_A_STEP)
    assert connected(world) == 8 + 2 * IS_EAGER
    world[0].kill()
    for name in IN_A_STEP:
        together(world[1:], launch_only, name)
    job.stop(world[1:], world[:1])
    together(world[1:], settle)
    world[0] = spare
    assert job.begin(world, GRID) == (2 + IS_EAGER, 3)
    assert together(world, sums, *IN_A_STEP) == before
    assert connected(world) == 5 + IS_EAGER
    world[3].kill()
    together(world[:3], launch_only, NORM)
    job.stop(world[:3], world[3:])
    together(world[:3], settle)
    # The world of the last replica is the tensor-parallel group that it has had before.
    assert job.begin(world[:2], PAIRS) == (1, 0)
    assert together(world[:2], sums, "world", TENSOR, REPLICA) == [[3, 3, 3]] * 2


def a_job_that_has_shrunk_connects_all_ranks_only_if_it_must(job):
    job.begin(world := job.processes[:4], GRID)
    together(world, sums, *IN_A_STEP)
    before = together(world, small_collectives)
    together(world, settle)
    world[0] = job.processes[4]
    job.begin(world, GRID, shrunk_at=3)
    assert together(world, small_collectives) == before
    assert connected(world) == 4 + IS_EAGER
    together(world, settle)
    job.begin(world, GRID, shrunk_at=3)
    assert together(world, sum_asynchronously) == [4] * 4
    assert connected(world) == 5 + IS_EAGER


def a_group_that_the_script_uses_for_messages_or_in_a_thread_stays_apart(job):
    for world, use in (job.processes[:2], message), (job.processes[2:4], sum_in_a_thread):
        job.begin(world, PAIRS)
        together(world, use, REPLICA)
        for _ in range(2):
            together(world, settle)
            job.begin(world, PAIRS)
            together(world, sums, "world", TENSOR, REPLICA)
            assert connected(world) == 2


def two_members_of_a_larger_group_can_begin_with_a_message_after_a_recovery(job):
    *world, spare = job.processes
    for members in world, [*world[:3], spare]:
        job.begin(members, {ACROSS_REPLICAS: [[0, 1, 2, 3]]})
        assert together(members[:2], message, ACROSS_REPLICAS) == [7, 7]
        together(members, settle)


def a_shared_communicator_outlives_one_of_its_groups_and_names_what_is_unfinished(job):
    job.begin(world := job.processes[:2], PAIRS)
    together(world, settle)
    job.begin(world, PAIRS)
    together(world, destroy, REPLICA)
    assert together(world, sums, "world", TENSOR) == [[3, 3]] * 2
    (finished,) = set(world[0].run(status.collectives_begun).values())
    for name in "world", TENSOR:
        world[0].run(launch_only, name)
    until(lambda: [*world[0].run(status.first_unfinished).values()] == [finished + 1] * 2)


@pytest.mark.parametrize(
    "scenario",
    [
        groups_of_the_same_ranks_share_a_communicator_through_two_kills,
        a_job_that_has_shrunk_connects_all_ranks_only_if_it_must,
        a_group_that_the_script_uses_for_messages_or_in_a_thread_stays_apart,
        two_members_of_a_larger_group_can_begin_with_a_message_after_a_recovery,
        a_shared_communicator_outlives_one_of_its_groups_and_names_what_is_unfinished,
    ],
)
def test_sharing(scenario, monkeypatch):
    monkeypatch.setenv("TORCH_NCCL_TRACE_BUFFER_SIZE", "2000")
    play(scenario)
