"""The shape of a dense model at TP8, whose tensor-parallel groups stay inside nodes."""

from everstep.elastic.planning.job_shape import JobShape, PlacementRules
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes


def job(gpus, stages=1):
    replicas = gpus // 8 // stages
    return JobShape(
        counts=AtomCounts(kv_groups=8, mlp_columns=512, vocab_rows=0),
        sizes=(AtomSizes(kv_group=16, mlp_column=1, vocab_row=0, replicated=0),) * stages,
        tensor=8,
        stages=stages,
        replicas=replicas,
        global_batch_size=16 * replicas,
        micro_batch_size=1,
        steps=1,
        rules=PlacementRules(tensor_across_nodes=False),
    )
