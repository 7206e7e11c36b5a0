"""The `slurm` section of the configuration: what a job hears of Slurm, and tells it."""

from everstep.elastic.config.base import Seconds, Settings, Text


class SlurmConfig(Settings):
    """For a job whose agents are started with --slurm."""

    sinfo_seconds: Seconds | None = 30.0
    """Seconds between two calls of sinfo, by one node. The job leaves a node that Slurm drains if
    spares can take over, or if the node is faulty. null: Slurm is not asked."""
    fault_words: tuple[Text, ...] = (
        *("NHC", "health check", "healthcheck", "unhealthy", "Xid", "SXid", "ECC"),
        *("bad", "broken", "error", "errors", "failed", "failing", "failure", "fault", "faulty"),
        *("count reported lower", "fallen off the bus", "link down", "overheating"),
    )
    """Whole words, in upper or lower case, that mark a drain reason as a fault. The job leaves such
    a node even without a spare, and continues with fewer workers."""
    report_broken: bool = False
    """Have Slurm drain a node with a broken device, so that no later job gets it. The job's user
    must be an administrator of Slurm."""
