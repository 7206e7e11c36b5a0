"""The `checkpoint` section: where and how often Megatron saves, and how long it may take."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, field_validator

from everstep.elastic.config.base import Seconds, Settings, Text
from everstep.elastic.config.paths import located

URL_WITH_PASSWORD = "^[^/]*://[^/@]*:[^/@]*@"
"""The pattern of a URL with a password, which is rejected because files and logs would show it."""


class CheckpointConfig(Settings):
    """When and where checkpoints are saved."""

    location: Text = Field(
        default="checkpoints", json_schema_extra={"not": {"pattern": URL_WITH_PASSWORD}}
    )
    """The script's `--save`, as an absolute path. The default means that it has none.

    A running job locks the directory by refreshing a `*.owner` file there, and a second job is
    rejected. After a job is killed, the next one waits 12 seconds to take over."""
    every_steps: int | None = Field(default=None, ge=1, le=10**9)
    """The script's `--save-interval`, or null if it saves nothing."""
    every_seconds: Seconds | Literal["auto"] | None = None
    """Seconds between checkpoints, on top of those of `--save-interval`. They need `--save`. `auto`
    means every 30 minutes, and null turns them off."""
    timeout_seconds: Seconds = 1800.0
    """Seconds that an asynchronous save may make no progress before its saver is replaced. A job
    that cannot resume or end without its storage also keeps retrying for this long."""
    alarm_after: int = Field(default=3, ge=1, le=1_000_000)
    """Number of consecutive failed saves after which an alarm is written to the journal."""
    # The ranks agree on the step to save within two steps, and then Megatron saves.
    grace_seconds: Seconds = 600.0
    """Seconds that a job may take to save a checkpoint after it is asked to stop. A job whose
    snapshot is not on disk by then holds it for checkpoint.timeout_seconds."""

    @property
    def is_on(self) -> bool:
        """Whether the job saves checkpoints."""
        return self.every_steps is not None or self.every_seconds is not None

    def under(self, run_dir: Path) -> Self:
        """Return a copy whose location is resolved against the run directory."""
        if "://" in self.location:
            return self
        return self.model_copy(update={"location": str(located(self.location, run_dir).absolute())})

    @field_validator("location")
    @classmethod
    def _location_has_no_password(cls, location: str) -> str:
        if re.search(URL_WITH_PASSWORD, location):
            raise ValueError("A password in the URL would appear in files and logs. Remove it.")
        return location
