"""The `script` section: the user's training script, which provides the model, data and loss."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from pydantic import Field

from everstep.elastic.config.base import Settings, Text
from everstep.elastic.config.cluster import MOST_DEVICES

SCRIPT_MODEL: Final = "__main__:model"
"""The model.provider of a job whose script builds the model."""


@dataclass(frozen=True, slots=True)
class Script:
    """A training script's path and arguments, and the world size to validate the arguments for."""

    path: str
    arguments: tuple[str, ...]
    world_size: int


class ScriptConfig(Settings):
    """The training script. `everstep megatron --dry-run` writes this section (docs/loops.md)."""

    path: Text | None = None
    """Python file that calls Megatron's `pretrain` or `everstep.train`. The path must be the same
    on every node."""
    arguments: tuple[str, ...] = ()
    """Command-line arguments of the script."""
    world_size: int = Field(default=0, ge=0, le=MOST_DEVICES)
    """World size for which the script's arguments are validated. 0 means the size of one replica.
    """
    loop: Literal["everstep", "megatron"] = "everstep"
    """Training loop that runs the script. `megatron` runs the script's own call of `pretrain`, with
    a snapshot of every step in host memory. `everstep` runs everstep's loop with the script's
    model, data and loss."""
    fallback: bool = False
    """Let a job for Megatron's loop fall back to everstep's loop when only everstep's loop can run
    it, such as on CPUs. A dry run without `--loop` turns this on, and it applies only in a job file
    (docs/loops.md)."""
    calls_pretrain: bool | None = None
    """On everstep's loop, whether the script calls Megatron's `pretrain` instead of
    `everstep.train`. `everstep megatron` sets this. If it is null, as in job files of 0.3.0, a
    script with train.schedule_by_samples is assumed to call `pretrain`."""

    @property
    def called(self) -> Script | None:
        """The script with its command line, or None if the job has no script."""
        return Script(self.path, self.arguments, self.world_size) if self.path else None
