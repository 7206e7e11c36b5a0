"""The operating settings: those that `everstep update` changes while the job trains on.

They travel as a mapping by dotted names. Many parts of a process share one section, such as the
timeouts, so the process writes new values into its own copy of that section (`adopt`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

from pydantic import ValidationError

from everstep.elastic.config.base import Settings
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.cluster import ClusterConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.notify import NotifyConfig
from everstep.elastic.config.numerics import RerunConfig, SpikeConfig


class Overrules(Settings):
    """The settings of the `megatron` section with which a user overrules everstep's doubts."""

    protection: Literal["auto", "trusted"] = "auto"
    stateless_saves: bool = False


COMMAND: Final = "notify.command"
_SECTIONS: Final[Mapping[str, tuple[type[Settings], str]]] = {
    "notify": (NotifyConfig, "command timeout_seconds"),
    "health": (
        HealthConfig,
        """spawn_timeout_seconds heartbeat_timeout_seconds stopped_timeout_seconds
        silence_timeout_seconds progress_floor_seconds progress_factor progress_initial_seconds
        data_timeout_seconds drain_timeout_seconds agent_timeout_seconds quiesce_timeout_seconds
        rebuild_timeout_seconds collective_timeout_seconds max_recoveries
        max_fruitless_recoveries""",
    ),
    "checkpoint": (CheckpointConfig, "timeout_seconds"),
    "cluster": (ClusterConfig, "return_timeout_seconds least_gain device_memory_bytes"),
    "rerun": (
        RerunConfig,
        """on_correct_result on_undecided max_skips rollback_steps max_rollbacks
        rollback_window_steps""",
    ),
    "spike": (SpikeConfig, "rule threshold window patience"),
    "megatron": (Overrules, "protection stateless_saves"),
}
OPERATING: Final = tuple(
    f"{section}.{name}" for section, (_, names) in _SECTIONS.items() for name in names.split()
)


def of_section(section: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `settings` of one section, by their names within it."""
    names = ((*name.split(".", 1), value) for name, value in settings.items())
    return {name: value for owner, name, value in names if owner == section}


def adopt(settings: Mapping[str, Any], **sections: Settings) -> None:
    """Write valid `settings` into the given sections, which must be the caller's own copies."""
    for name, section in sections.items():
        section.__dict__.update(of_section(name, settings))


def validated(settings: Mapping[str, Any], **present: Settings) -> dict[str, Any]:
    """Return `settings` with their proper types, if they fit the `present` ones, or the defaults.

    Raises ValueError, whose message quotes no value.
    """
    if fixed := [name for name in settings if name not in OPERATING]:
        raise ValueError(f"{', '.join(fixed)} cannot change while the ranks train")
    result: dict[str, Any] = {}
    for section, (kind, _) in _SECTIONS.items():
        if not (values := of_section(section, settings)):
            continue
        before = present[section].model_dump() if section in present else {}
        try:
            after = kind.model_validate(before | values)
        except ValidationError as error:
            first = error.errors()[0]
            name = ".".join((section, *map(str, first["loc"][:1])))
            raise ValueError(f"{name}: {first['msg'].removeprefix('Value error, ')}") from None
        result |= {f"{section}.{name}": getattr(after, name) for name in values}
    return result
