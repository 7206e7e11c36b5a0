"""The launchers that take turns: torchrun, this checkout's everstep, and perhaps another's."""

from __future__ import annotations

import compileall
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.lib.checkouts import export
from benchmarks.lib.common import ROOT


@dataclass(frozen=True, slots=True)
class Launcher:
    """`key` names its files. Even torchrun needs a `checkout`, for the emulator."""

    name: str
    key: str
    checkout: Path = ROOT

    @property
    def resumes_from(self) -> Launcher:
        """The launcher whose checkpoint this one loads."""
        return EVERSTEP if self == TORCHRUN else self

    def path_before(self, path: str) -> str:
        """Return a PYTHONPATH on which this launcher's package hides any that is on `path`."""
        return os.pathsep.join([str(self.checkout / "src"), path])

    def compile(self) -> None:
        """Write the bytecode, which only the very first start would lack."""
        for package in "elastic", "health", "ntp", "trainer":
            compileall.compile_dir(self.checkout / "src/everstep" / package, quiet=1)


EVERSTEP = Launcher("everstep", "everstep")
TORCHRUN = Launcher("torchrun", "torchrun")


def other_version(version: str, scratch: Path) -> Launcher:
    """Return the everstep of a checkout's folder, or else of a commit."""
    if Path(version, "src/everstep").is_dir():
        checkout = Path(version).resolve()
        return Launcher(checkout.name, "other", checkout)
    return Launcher(version, "other", export(version, scratch / "checkout"))


def in_turns(launchers: Sequence[Launcher], runs: int) -> Iterator[Launcher]:
    """Yield each launcher `runs` times, in alternating order, since a machine's speed drifts."""
    for run in range(runs):
        yield from reversed(launchers) if run % 2 else launchers
