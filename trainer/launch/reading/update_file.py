"""Turns the changes of a job file into an update of the running job."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from everstep.elastic.protocol.updates import UpdateRequested
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import BY_FLAGS, BY_USER
from everstep.trainer.launch.reading.job_file import JobFile


def update_of(
    id: str, file: JobFile, changes: Mapping[str, Any], running: RunConfig
) -> UpdateRequested:
    """Return the update that applies the file's `changes`. Raises ValueError."""
    has_flags = "script.arguments" in changes
    # A complete file also lists what follows from the flags, which the job's check derives again.
    free = (*BY_USER, "script.arguments", *(BY_FLAGS if has_flags else ()))
    prefixes = tuple(f"{name}." for name in free)
    file.refuse_any([name for name in changes if not f"{name}.".startswith(prefixes)])
    arguments = tuple(file.loaded().script.arguments)
    overrides = tuple(
        f"{name}={json.dumps(_default(running, name) if value is None else value)}"
        for name, value in changes.items()
        if name in BY_USER
    )
    keeps_code = "script.path" not in changes
    return UpdateRequested(id, arguments if has_flags else (), has_flags, overrides, keeps_code)


def _default(config: RunConfig, name: str) -> Any:
    section, setting = name.split(".")
    return type(getattr(config, section)).model_fields[setting].default
