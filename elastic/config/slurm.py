"""The `slurm` section: how the job reacts to drained and idle nodes, and reports faulty ones."""

from everstep.elastic.config.base import Seconds, Settings, Text


class SlurmConfig(Settings):
    """The settings of a job whose agents are started with --slurm."""

    sinfo_seconds: Seconds | None = 30.0
    """Seconds between calls of `sinfo` and `squeue`, with which one node watches for drained nodes,
    idle nodes and a changed time limit. The job leaves a node that Slurm drains if spares can take
    over, or if the node is faulty. If null, Slurm is asked only at the start and the end."""
    replace_nodes: bool = True
    """For each node that the job lacks, submit its batch script again for a single node, which
    joins while the others train (docs/slurm.md). If Slurm refuses that job, act as with
    `requeue_to_grow`. This needs `sinfo_seconds`."""
    requeue_to_grow: bool = False
    """Save and requeue a job that lacks GPUs which single nodes do not bring, once healthy nodes
    are idle and the gain exceeds the pause. That can cost the job its place in the queue. A new run
    may then start in a smaller allocation too, and a job that cannot train in one asks for its full
    size (docs/slurm.md)."""
    fault_words: tuple[Text, ...] = (
        *("NHC", "health check", "healthcheck", "unhealthy", "Xid", "SXid", "ECC"),
        *("bad", "broken", "error", "errors", "failed", "failing", "failure", "fault", "faulty"),
        *("count reported lower", "fallen off the bus", "link down", "overheating"),
    )
    """Keywords that mark a Slurm drain reason as a hardware fault. They match whole words, in any
    case. The job leaves such a node even without a spare, and continues with fewer workers. Slurm's
    own drain reasons about other jobs, such as "Kill task failed" and "Epilog error", do not count
    as faults."""
    report_broken: bool = False
    """Have Slurm drain a node that has a broken GPU, so that no later job gets the node. The job's
    user must be a Slurm administrator. The job keeps using the node's other GPUs, and an injected
    fault never drains a node."""
