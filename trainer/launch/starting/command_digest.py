"""The digest by which a run recognizes launches that should train equally fast."""

from everstep.elastic.launch.agreed_settings import agreed, public
from everstep.elastic.run_files.workloads import digest_of
from everstep.trainer.config.run import RunConfig

_DECIDE_SPEED = {
    "script": {"arguments", "module", "wrapper", "numa_binding"},
    # A script may take these from a configuration file instead of its arguments.
    "parallel": {"tensor", "pipeline"},
    "train": {"micro_batch_size", "seq_length", "dtype"},
    "megatron": {"context", "expert_sizes", "virtual_stages", "snapshots", "max_snapshot_overhead"},
}


def command_digest(config: RunConfig) -> str:
    """Return the digest of a job's command, without its secrets and the names of its logs."""
    return digest_of(public(agreed(config.model_dump(mode="json", include=_DECIDE_SPEED))))
