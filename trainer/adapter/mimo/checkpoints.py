"""Lets a shrunken MIMO job load a checkpoint for which other modules had shrunk.

A checkpoint's random states are sharded by each module's data-parallel size. Megatron skips them if
the world size has changed, but 1 + 2 and 2 + 1 replicas have the same world size, and other shards.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call

_FLAG: Final = "everstep_module_replicas"


@dataclass(frozen=True)
class ModuleSizes:
    """The hooks that store the modules' `replicas` in a checkpoint's `args`, and compare them."""

    replicas: tuple[int, ...]

    def train(self, call: Call) -> Any:
        setattr(library.current().arguments(), _FLAG, self.replicas)
        return call()

    def read_checkpoint(self, call: Call) -> Any:
        state, *_ = result = call()
        saved = (state or {}).get("args")
        if saved is not None and getattr(saved, _FLAG, None) != self.replicas:
            # This is what Megatron assumes for a checkpoint whose world size is unknown.
            saved.world_size = 0
        return result
