"""The `slurm` section of the configuration: what a job hears of Slurm, and tells it."""

from everstep.elastic.config.base import Seconds, Settings


class SlurmConfig(Settings):
    """For a job whose agents are started with --slurm."""

    sinfo_seconds: Seconds | None = 30.0
    """Seconds between two calls of sinfo, by one node. A node that Slurm drains hands its work
    over, if the job can do without it. null: Slurm is not asked."""
    report_broken: bool = False
    """Have Slurm drain a node with a broken device, so that no later job gets it. The job's user
    must be an administrator of Slurm."""
