"""Reads the job files and the config.yaml that earlier releases wrote.

Up to 0.9, everstep also had a training loop of its own, the frozen loop (docs/run-directory.md).
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any, Final

from everstep.elastic.config.earlier_names import with_reason_map
from everstep.elastic.config.manual import MANUAL
from everstep.trainer.config.schema import schema_at

STORED_ONLY: Final = {
    "script": ("loop", "fallback", "calls_pretrain"),
    "model": ("provider",),
    "data": ("kind",),
    "checkpoint": ("retry_after_failure",),
    "rerun": ("transients_before_report",),
}
"""The settings that earlier releases wrote for a Megatron job, and that no longer exist."""


def is_of_frozen_loop(settings: Mapping[str, Any]) -> bool:
    """Return whether a job file or a run's config.yaml is for the frozen loop."""
    match settings:
        case {"script": {"loop": loop}}:
            return bool(loop == "everstep")
        case {"megatron": dict()}:
            return False
        case {"model": dict(model)}:
            return bool(model.keys() & {"num_layers", "hf", "provider"})
    return False


def needs_migration(subject: str, run: object = "RUN") -> str:
    """Return the refusal of what only the frozen loop could train. `subject` is a clause."""
    return (
        f"{subject}, but everstep no longer has a training loop of its own. To continue a run in "
        f"Megatron ({MANUAL}/run-directory.md#migrate-a-run-of-the-frozen-loop):\n"
        f"  everstep checkpoint export {shlex.quote(str(run))} OUT --to torch_dist\n"
        "  everstep megatron pretrain_gpt.py YOUR_FLAGS $(cat OUT/megatron_flags.txt) --load OUT "
        "--save NEW"
    )


def upgraded(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a Megatron job's settings as this release would have written them."""
    tree = with_reason_map(settings)
    if not _is_generated(tree):
        # A user who writes a name that is gone is told so.
        return tree
    if "sdc" in tree and "adam_beta1" in tree.get("train", ()):
        # 0.4 and 0.5 stored every setting of the frozen loop.
        tree = {name: _known(name, value) for name, value in tree.items() if name != "sdc"}
        if tree.get("rerun", {}).get("on_correct_result") == "continue":
            # That was the default, and must not count as the user's choice.
            tree["rerun"]["on_correct_result"] = None
    for section, names in STORED_ONLY.items():
        if isinstance(values := tree.get(section), dict):
            tree[section] = {name: value for name, value in values.items() if name not in names}
    return tree


def _is_generated(settings: Mapping[str, Any]) -> bool:
    """Return whether these are a run's config.yaml, or the job file of --dry-run or the chart."""
    match settings:
        case {"script": {"world_size": _}} | {"metrics": {"port": "9400", "agent_port": "9401"}}:
            return True
    return False


def _known(section: str, values: Any) -> Any:
    if not isinstance(values, dict):
        return values
    return {name: value for name, value in values.items() if schema_at((section, name))}
