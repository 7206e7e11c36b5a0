"""Ranks get out of collectives that CUDA graphs replay, and keep those that are in step."""

import pytest
import torch
import torch.distributed as dist

from everstep.trainer.features.in_place.communicators import teardown
from everstep.trainer.features.in_place.communicators.keeper import settle
from tests.gpu.real_nccl.bare_ranks import GROUPS, IS_OLDEST_TORCH, GaveUp, play, together
from tests.gpu.real_nccl.operations import PAIR, message, sums

pytestmark = pytest.mark.skipif(IS_OLDEST_TORCH, reason="The stubs' graphs need CUDA 13.")


def capture(name, is_message=False):
    graph, tensor = GROUPS[f"{name} graph"] = torch.cuda.CUDAGraph(), torch.ones(1, device="cuda")
    with torch.cuda.graph(graph):
        if is_message:
            message(name, waits=False)
        else:
            dist.all_reduce(tensor, group=GROUPS[name])


def replay(name):
    GROUPS[f"{name} graph"][0].replay()


def result(name):
    return GROUPS[f"{name} graph"][1].item()


def begin_capture():
    GROUPS["capture"] = torch.cuda.graph(torch.cuda.CUDAGraph())
    GROUPS["capture"].__enter__()


def replay_that_waits_for_a_lost_rank_ends(job):
    *survivors, lost = world = job.processes[:3]
    job.begin(world, PAIR)
    for members, name in (world, "world"), (survivors, "pair"):
        together(members, sums, name)
        together(members, capture, name)
        together(members, replay, name)
        assert together(members, result, name) == [len(members)] * len(members)
    lost.kill()
    together(survivors, replay, "world")
    together(survivors, replay, "pair")
    job.stop(survivors, [lost])
    survivors[0].start(replay, "pair")
    assert "Interrupted" in str(survivors[0].outcome())
    together(survivors, settle)
    assert job.begin(survivors, PAIR) == (1, 1)
    together(survivors, capture, "pair")
    together(survivors, replay, "pair")
    assert together(survivors, result, "pair") == [2, 2]


def one_more_replay_puts_a_communicator_out_of_step(job):
    job.begin(world := job.processes[:2], PAIR)
    for is_message in False, True:
        together(world, sums, "world", "pair")
        together(world, message, "pair")
        together(world, capture, "pair", is_message)
        together(world, replay, "pair")
        world[1].run(replay, "pair")
        job.stop(world)
        together(world, settle)
        assert job.begin(world, PAIR) == (1, 1)
        assert job.reasons == {teardown.OUT_OF_STEP}


def captured_communicator_is_freed_after_a_pause(job):
    job.begin(world := job.processes[:2], PAIR)
    together(world, sums, "world", "pair")
    together(world, capture, "pair")
    together(world, settle)
    assert job.begin(world, {}) == (1, 0)


def rank_that_is_capturing_asks_for_a_new_process(job):
    job.begin(world := job.processes[:1], {})
    world[0].run(begin_capture)
    job.stop(world)
    outcome = world[0].outcome()
    assert (type(outcome), str(outcome)) == (GaveUp, teardown.IN_CAPTURE)


@pytest.mark.parametrize(
    "scenario",
    [
        replay_that_waits_for_a_lost_rank_ends,
        one_more_replay_puts_a_communicator_out_of_step,
        captured_communicator_is_freed_after_a_pause,
        rank_that_is_capturing_asks_for_a_new_process,
    ],
)
def test_communicators_are_kept_or_freed_despite_cuda_graphs(scenario):
    play(scenario)
