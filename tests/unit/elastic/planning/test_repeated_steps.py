"""A repeated step may be larger than the other steps of a plan with a batch tolerance."""

from dataclasses import replace

from megatron_cluster import Cluster
from megatron_jobs import MegatronJob, llama

from everstep.elastic.planning.costs.memory import whole_peak
from everstep.elastic.planning.costs.step import running_step
from everstep.elastic.planning.repeated_steps import has_room_to_repeat, repeating
from everstep.elastic.protocol.deferral import Deferral, TwoSizes
from everstep.elastic.protocol.gpu_memory import MemoryProfile
from everstep.trainer.model.job_shape import job_shape

FLAT = job_shape(MegatronJob("70B", 8, 8, 16, 8, 8192, llama(80, 8192, 28672)).config())
SHAPE = replace(FLAT.with_megatron(microbatch_group=8, guests=None), chunks=5, batch_tolerance=0.1)
LARGER = Deferral(TwoSizes(8, 7))


def test_it_keeps_its_sizes_while_later_steps_have_the_global_batch():
    plan = Cluster(SHAPE, per_node=8).plans[1]
    repeats = repeating(plan, LARGER, plan.resume_step)
    assert list(map(Deferral.of(repeats.megatron).at, (0, 1))) == [(8, 7), (0, 0)]
    assert running_step(SHAPE, repeats) == running_step(SHAPE, plan)


def test_a_full_gpu_has_no_room_for_it():
    plan = Cluster(SHAPE, per_node=8).plans[1]
    for free, fits in (0.5e9, False), (30e9, True):
        room = whole_peak(SHAPE, 16) + free
        shape = SHAPE.with_megatron(memory=MemoryProfile(room, room))
        assert has_room_to_repeat(shape, plan, LARGER, plan.resume_step) is fits
