"""The `slurm` section: how the job reacts to drained nodes, and reports faulty ones."""

from everstep.elastic.config.base import Seconds, Settings, Text


class SlurmConfig(Settings):
    """The settings of a job whose agents are started with --slurm."""

    sinfo_seconds: Seconds | None = 30.0
    """Seconds between calls of `sinfo`, which one node makes for the job. The job leaves a node
    that Slurm drains if spares can take over, or if the node is faulty. If null, `sinfo` is never
    called."""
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
