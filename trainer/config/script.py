"""The section ``script``: a user's program that gives model, data and loss."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from pydantic import Field

from everstep.elastic.config.base import Settings, Text
from everstep.elastic.config.cluster import MOST_DEVICES

SCRIPT_MODEL: Final = "__main__:model"
"""The provider of a job whose script gives the model."""


@dataclass(frozen=True, slots=True)
class Script:
    """A script as it is called; see ScriptConfig."""

    path: str
    arguments: tuple[str, ...]
    world_size: int


class ScriptConfig(Settings):
    """`everstep megatron --dry-run` writes it, with all that follows from it (docs/loops.md)."""

    path: Text | None = None
    """Python file that calls Megatron's pretrain, or everstep.train; the same on every node."""
    arguments: tuple[str, ...] = ()
    """Its command line."""
    world_size: int = Field(default=0, ge=0, le=MOST_DEVICES)
    """Workers that it checks its arguments against; 0: one replica."""
    loop: Literal["everstep", "megatron"] = "everstep"
    """Whose training loop runs. megatron: the script's own call of pretrain, with a snapshot of
    every step in host memory. everstep: everstep's loop with the script's model, data and loss."""
    fallback: bool = False
    """Whether a job on Megatron's loop gets everstep's where only that can run it, as on CPUs. A
    dry run without --loop sets it (docs/loops.md)."""

    @property
    def called(self) -> Script | None:
        """The script, if there is one."""
        return Script(self.path, self.arguments, self.world_size) if self.path else None
