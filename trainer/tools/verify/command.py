"""The user's command line, and its forms for torchrun and for everstep."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Final

from everstep.elastic.allocation.allocation import Allocation
from everstep.trainer.tools.verify.orders import PLACEHOLDER

_FLAGS: Final = ("module", "no_python", "run_path")
_PROTECTED: Final = (
    *("--save", "--load", "--non-persistent-global-ckpt-dir"),
    *("--tensorboard-dir", "--wandb-save-dir"),
)


@dataclass(frozen=True, slots=True)
class Command:
    """A command line of ``everstep verify``."""

    script: Sequence[str]
    """The script and its arguments."""
    per_node: int
    nodes: int = 1
    options: Mapping[str, str] = field(default_factory=dict)
    """torchrun's options, by their names in its parser."""
    overrides: Sequence[str] = ()
    allocation: Allocation | None = None
    """This host's place among several, or None if all nodes run here."""

    @property
    def world_size(self) -> int:
        """The number of ranks."""
        return self.nodes * self.per_node

    @property
    def protected(self) -> tuple[str, ...]:
        """The real directories for checkpoints and logs that the arguments name."""
        return self.folders_of(*_PROTECTED)

    def folders_of(self, *flags: str) -> tuple[str, ...]:
        """Return the real directories that the arguments give for these flags."""
        pairs = pairwise(part for word in self.script for part in _split_option(word))
        paths = (path for flag, path in pairs if flag in flags and PLACEHOLDER not in path)
        return tuple(map(os.path.realpath, filter(None, paths)))

    @property
    def has_placeholder(self) -> bool:
        """Whether the user has marked the script's output directory."""
        return any(PLACEHOLDER in word for word in self.script)

    def under_torchrun(self, scratch: Path) -> list[str]:
        """Return the command line for plain torchrun."""
        alone = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={self.world_size}"]
        nodes = self._nodes() if self.allocation else alone
        if self.allocation and not self.allocation.is_numbered:
            # Node 0 need not be the endpoint's host, as a static rendezvous would require.
            master = f"{self.allocation.peer}:{self.options.get('master_port', 29500)}"
            endpoint = self.options.get("rdzv_endpoint") or master
            job = f"{self.options.get('rdzv_id', 'verify')}-{scratch.parent.name}"
            nodes += [f"--rdzv-endpoint={endpoint}", f"--rdzv-id={job}"]
            nodes += self._given("rdzv_backend")
        return [sys.executable, "-m", "torch.distributed.run", *nodes, *self._ranks(scratch)]

    def under_everstep(self, scratch: Path, *options: str) -> list[str]:
        """Return the command line for `everstep megatron`, with further `options`."""
        program = sys.executable, "-m", "everstep", "megatron"
        # The failures of a trial must not wake anybody.
        settings = [f"--set={it}" for it in self.overrides if not it.startswith("notify")]
        return [*program, *settings, *options, *self._nodes(), *self._ranks(scratch)]

    def _nodes(self) -> list[str]:
        words = [f"--nnodes={self.nodes}", f"--nproc-per-node={self.per_node}"]
        if place := self.allocation:
            words += [f"--node-rank={place.node}", f"--master-addr={place.peer}"]
            words += self._given("master_port", "rdzv_endpoint", "rdzv_conf", "local_addr")
        return words

    def _ranks(self, scratch: Path) -> list[str]:
        script = [word.replace(PLACEHOLDER, str(scratch)) for word in self.script]
        return [*self._given(*_FLAGS, "numa_binding"), *script]

    def _given(self, *names: str) -> list[str]:
        return [
            f"--{name.replace('_', '-')}" + ("" if name in _FLAGS else f"={self.options[name]}")
            for name in names
            if name in self.options
        ]


def _split_option(word: str) -> list[str]:
    return word.split("=", 1) if word.startswith("--") else [word]
