"""The aliases of settings: standard names that users may write instead of the original ones.

`trainer.config.file` replaces aliases as it reads its input, so a `RunConfig`, and everything that
a run stores or compares, has only the original ("released") names. An alias is in the same section
as its setting. The Helm chart's templates do not resolve aliases, so no setting that they read has
one.
"""

from typing import Final

ALIASES: Final = {
    "cluster.least_gain": "cluster.min_throughput_gain",
    "megatron.damaged_replicas": "megatron.degraded_replica_policy",
    "data.leave_out": "data.skip_batches",
    "train.batch_ramp": "train.batch_size_schedule",
    "train.batch_tolerance": "train.max_deferred_fraction",
    "checkpoint.alarm_after": "checkpoint.alert_after_failures",
    "rerun.on_undecided": "rerun.on_inconclusive",
    "health.corroboration_seconds": "health.failure_attribution_seconds",
    "health.max_fruitless_recoveries": "health.max_recoveries_without_progress",
    "slurm.report_broken": "slurm.drain_faulty_nodes",
}
"""The alias of each setting that has one, by the setting's canonical name."""

_RELEASED: Final = {alias: name for name, alias in ALIASES.items()}


def released_name(name: str) -> str:
    """Return the canonical dotted name of a setting, given that name or its alias."""
    return _RELEASED.get(name, name)


def name_in(override: str) -> str:
    """Return the canonical name of the setting in a `section.name=value` override."""
    return released_name(override.partition("=")[0].strip())
