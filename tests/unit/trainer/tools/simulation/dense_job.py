"""The shape of a dense model at TP8, whose tensor-parallel groups stay inside nodes."""

from everstep.elastic.planning.shape.job_shape import (
    GuestRules,
    JobShape,
    PlacementRules,
    ScriptRules,
)


def job(gpus, stages=1):
    replicas = gpus // 8 // stages
    return JobShape(
        tensor=8,
        stages=stages,
        replicas=replicas,
        global_batch_size=16 * replicas,
        micro_batch_size=1,
        steps=1,
        rules=PlacementRules(tensor_across_nodes=False),
        megatron=ScriptRules(guests=GuestRules(tuple(range(1, 9)))),
    )
