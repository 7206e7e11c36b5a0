"""Decides when a standby may hold a CUDA context beside its worker's rank. This module is pure.

A context saves the rank's successor seconds, but takes GPU memory that the job would have under
torchrun. So a standby gets one only after the rank's peak has settled far below the GPU's size. It
gives way when free memory shrinks (`standby_context`), and before a plan that may need that memory.
Only the end of its process frees a context.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from everstep.elastic.protocol.bans import STANDBY_CONTEXTS
from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.plan import Plan
from everstep.health.events import DeviceId

CONTEXT_BYTES: Final = 1 << 30
"""More than a context takes before it has loaded any kernels."""
SETTLED_GROWTH: Final = 1.01
SUSPECT_SECONDS: Final = 60.0
"""How long a rank may take to die of an allocation that failed before its standby gave way."""
_OF_GPU_MEMORY: Final = re.compile("(CUDA|Cuda).*out of memory|_ALLOC_FAILED")


def margin_of(total: int) -> int:
    """Return the bytes that must be free for a standby to take a context. It yields at half."""
    return max(4 * CONTEXT_BYTES, total // 10)


class ContextPolicy:
    """What the workers of one GPU know about its memory, and about their standby's context."""

    def __init__(self, device: DeviceId) -> None:
        self.is_held = False
        self._device = device
        self._latest: tuple[Plan, MemoryReading] | None = None
        self._outside = 0
        """What was in use outside the rank's allocator before the standby took its context."""
        self._gave_way_at = -math.inf

    @property
    def can_start_cuda(self) -> bool:
        """Whether the latest rank has shown that a standby would start CUDA as the script does."""
        return self._latest is not None and self._latest[1].idle is not None

    def observe(self, plan: Plan, reading: MemoryReading) -> bool:
        """Record a reading of the rank in `plan`, and return whether to take a context now."""
        before = self._latest[1] if self._latest else None
        self._latest = plan, reading
        if self.is_held or before is None or self._gave_way_at > -math.inf:
            return False
        # A rank that runs out of memory in a plan with guests costs the job its guests.
        if plan.guests or STANDBY_CONTEXTS in plan.megatron.banned_features:
            return False
        is_settled = reading.peak <= SETTLED_GROWTH * before.peak
        is_wide = _free_bytes(reading) >= margin_of(reading.total)
        self.is_held = before.generation == reading.generation and is_settled and is_wide
        self._outside = reading.outside
        return self.is_held

    def for_planner(self, reading: MemoryReading) -> MemoryReading:
        """Return a reading without the context, which would give way to any plan."""
        if not self.is_held or reading.outside <= self._outside:
            return reading
        return replace(reading, outside=max(self._outside, reading.outside - CONTEXT_BYTES))

    def must_give_way(self, plan: Plan, *, has_rank: bool) -> bool:
        """Return whether the standby must end before `plan`. Without a rank, it becomes that."""
        if not self.is_held or self._latest is None:
            return False
        measured, reading = self._latest
        if plan.megatron.command != measured.megatron.command:
            # The new command may start CUDA with other variables.
            return True
        if not (has_rank and plan.is_in_place):
            return False
        if STANDBY_CONTEXTS in plan.megatron.banned_features:
            return True
        added = (self._growth(measured, plan) - 1) * reading.peak
        return _free_bytes(reading) - added < margin_of(reading.total) / 2

    def _growth(self, old: Plan, new: Plan) -> float:
        """Return an upper bound for the factor by which the rank's peak grows."""
        # At worst, all of it is the distributed optimizer's state.
        growth = max(1.0, len(old.full_tp_replicas) / len(new.full_tp_replicas))
        if self._work_in(old) == self._work_in(new):
            return growth
        # At worst, one GPU holds a whole replica, and as much again in buffers.
        return 2 * growth * max(map(len, old.rows.values()))

    def _work_in(self, plan: Plan) -> tuple[object, ...]:
        stages = [place.stage for place, member in plan.placement if member.device == self._device]
        setup = plan.megatron
        return stages, setup.guests, setup.microbatch_group, setup.catch_up_group, setup.recomputed

    def gave_way(self, now: float) -> None:
        """Record that the standby has ended by itself, so that no other one gets a context."""
        self.is_held = False
        self._gave_way_at = now

    def takes_blame(self, output: Iterable[str], now: float) -> bool:
        """Return, once, whether a rank that has crashed with `output` may have lacked memory."""
        was_held = self.is_held or now < self._gave_way_at + SUSPECT_SECONDS
        if not (was_held and any(map(_OF_GPU_MEMORY.search, output))):
            return False
        self.gave_way(now - SUSPECT_SECONDS)
        return True


def _free_bytes(reading: MemoryReading) -> int:
    return min(reading.free, reading.idle or 0)
