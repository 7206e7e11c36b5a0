"""The parallel sizes on which the shards of a snapshot depend."""

from __future__ import annotations

from collections.abc import Mapping

from everstep.trainer.config.run import RunConfig


def parallel_sizes(config: RunConfig) -> dict[str, int]:
    """Return the sizes by their usual names. A snapshot follows any data-parallel size."""
    megatron = config.megatron
    parallel = config.parallel
    sizes = {"TP": parallel.tensor, "PP": parallel.pipeline}
    sizes |= {"VPP": megatron.virtual_stages, "CP": megatron.context}
    sizes |= zip(("EP", "ETP"), megatron.expert_sizes, strict=False)
    for module in megatron.modules:
        sizes |= {f"{module.name} TP": module.tensor, f"{module.name} PP": module.stages}
    return sizes


def unfollowed_changes(before: Mapping[str, int], now: Mapping[str, int]) -> str:
    """Describe the changes that keep a snapshot from loading, or return ""."""
    changed = [name for name, size in now.items() if before.get(name, size) != size]
    # The ranks of a CP group have the same weights, unless the experts are spread over them.
    has_copies = now.get("EP", 1) * now.get("ETP", 1) <= now["TP"]
    if changed == ["CP"] and now["CP"] < before["CP"] and has_copies:
        return ""
    return ", ".join(f"{name} from {before[name]} to {now[name]}" for name in changed)
