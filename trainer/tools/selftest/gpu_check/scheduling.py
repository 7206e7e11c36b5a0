"""Decides how many GPUs each check gets, and which checks run side by side. This module is pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from everstep.trainer.tools.selftest.gpu_check.session import Check, Machine

SHARED_RANKS: Final = 4
"""The most ranks of a job with fewer GPUs. Each collective waits until all have had their turn."""
GPU_BYTES: Final = 6 << 30
HOST_BYTES: Final = 6 << 30
"""What one rank may need, with its standby process and its snapshots."""


class Slot(NamedTuple):
    """A check with so many `gpus`, which are shared if the machine has fewer."""

    name: str
    gpus: int
    is_alone: bool
    """Whether nothing else may run meanwhile."""


def slots_of(checks: Mapping[str, Check], machine: Machine) -> list[Slot]:
    """Return the slots in order. Each check gets the first of its sizes that needs no sharing."""
    cards = len(machine.cards)
    slots = []
    for name, check in checks.items():
        # Further emulated GPUs would only take more time.
        fitting = () if machine.is_emulated else (it for it in check.gpus if it <= cards)
        gpus = next(iter(fitting), check.gpus[-1])
        slots.append(Slot(name, gpus, len(checks) == 1 or (check.is_timed and gpus <= cards)))
    return slots


def can_run(gpus: int, machine: Machine) -> bool:
    """Return whether a job with so many ranks can run, on shared GPUs if need be."""
    return gpus <= max(len(machine.cards), SHARED_RANKS)


def room_for_ranks(cores: int, host_bytes: int, gpu_bytes: int) -> int:
    """Return how many ranks can run at once, given the free memory of the host and of all GPUs."""
    return min(cores, host_bytes // HOST_BYTES, gpu_bytes // GPU_BYTES)


def may_begin(slot: Slot, running: Collection[Slot], room: int) -> bool:
    """Return whether a check may join those that are running. One alone always may."""
    together = slot, *running
    fits = sum(it.gpus for it in together) <= room
    return not running or (fits and not any(it.is_alone for it in together))
