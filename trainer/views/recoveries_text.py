"""Describes what a recovery will keep, or has kept."""

from __future__ import annotations

from everstep.elastic.protocol.journal.recovery import RanksKeptEntry
from everstep.health.formatting import counted, duration
from everstep.trainer.config.megatron import MegatronConfig

STAGES = {
    "quiesce": "stop",
    "leave": "stop",
    "rebuild": "set up",
    "reshard": "load",
    "first_step": "first iteration",
}
"""What the journal's stages of a recovery do."""


def how_ranks_recover(megatron: MegatronConfig) -> str:
    """Say whether healthy ranks will keep their processes, for a dry run."""
    if why := megatron.why_new_processes or megatron.without_snapshots:
        return f"Every recovery starts all ranks as new processes, because {why}."
    neighbors = " Those that share DeepEP, NCCL EP or Userbuffers with a lost rank get new ones."
    healthy = "Healthy ranks keep their processes through a recovery, but not through an update."
    return healthy + neighbors if megatron.neighbors else healthy


def what_was_kept(entry: RanksKeptEntry) -> str:
    """Count the ranks and communicators that survived a recovery, and the warm spares."""
    text = f"{entry.kept_ranks:,} of {counted(entry.ranks, 'rank')}"
    if entry.communicators:
        text += (
            f" and {entry.kept_communicators:,} of {counted(entry.communicators, 'communicator')}"
        )
    return f"{text}, with {counted(entry.warm_spares, 'warm spare')}" if entry.warm_spares else text


def stage_times(entry: RanksKeptEntry) -> str:
    """List the duration of each stage of a recovery."""
    stages = entry.seconds.items()
    return ", ".join(f"{STAGES.get(name, name)} {duration(seconds)}" for name, seconds in stages)
