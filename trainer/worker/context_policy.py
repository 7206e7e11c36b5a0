"""Decides when a standby may hold a CUDA context beside its worker's rank. This module is pure.

A context saves the rank's successor seconds, but takes GPU memory that the job would have under
torchrun. So a standby gets one only after the rank's peak has settled far below the GPU's size. It
gives way before work whose peak is unknown (`rank.peaks`), before a plan that may need the memory,
and when free memory shrinks (`standby_context`). Only the end of its process frees a context.

Work with an unknown peak is the first evaluation, save or capture of a CUDA graph since a start or
recovery, a larger batch or sequence, and whatever follows the loop. A peak that nothing announces
may still fail for lack of the context's memory. That uses up no restart and blames no GPU, but a
job that does not fit in any case halts one attempt later.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from everstep.elastic.protocol.bans import STANDBY_CONTEXTS
from everstep.elastic.protocol.messages import PeakSettled
from everstep.elastic.protocol.plan import Plan
from everstep.health.error_causes import OF_GPU_MEMORY
from everstep.health.events import DeviceId

MIN_MARGIN_BYTES: Final = 4 << 30
SUSPECT_SECONDS: Final = 60.0
"""How long a rank may take to die of an allocation that failed before its standby gave way."""


def margin_of(total: int) -> int:
    """Return the bytes that must be free for a standby to take a context. It yields at half."""
    return max(MIN_MARGIN_BYTES, total // 10)


class ContextPolicy:
    """What the workers of one GPU know about its memory."""

    def __init__(self, device: DeviceId) -> None:
        self._device = device
        self._latest: tuple[Plan, PeakSettled] | None = None
        self._ran_short_at = -math.inf

    @property
    def can_start_cuda(self) -> bool:
        """Whether a rank has shown that a standby would start CUDA as the script does."""
        return self._latest is not None

    def observe(self, plan: Plan, memory: PeakSettled) -> bool:
        """Record the rank's peak in `plan`, and return whether a context fits beside it."""
        self._latest = plan, memory
        # A rank that runs out of memory in a plan with guests costs the job its guests.
        if plan.guests or STANDBY_CONTEXTS in plan.megatron.banned_features:
            return False
        return self._ran_short_at == -math.inf and memory.free >= margin_of(memory.total)

    def must_give_way(self, plan: Plan, *, has_rank: bool) -> bool:
        """Return whether a context must go before `plan`. Without a rank, the standby is next."""
        assert self._latest is not None, "A context follows a measured peak."
        measured, memory = self._latest
        if plan.megatron.command != measured.megatron.command:
            # The new command may start CUDA with other variables.
            return True
        if not (has_rank and plan.is_in_place):
            return False
        is_banned = STANDBY_CONTEXTS in plan.megatron.banned_features
        if is_banned or self._work_in(plan) != self._work_in(measured):
            return True
        # At worst, the whole peak is state that the replicas divide among them.
        growth = max(1.0, len(measured.full_tp_replicas) / len(plan.full_tp_replicas))
        return memory.free - (growth - 1) * memory.peak < margin_of(memory.total) / 2

    def _work_in(self, plan: Plan) -> tuple[object, ...]:
        stages = [place.stage for place, member in plan.placement if member.device == self._device]
        setup = plan.megatron
        return stages, setup.guests, setup.microbatch_group, setup.catch_up_group, setup.recomputed

    def ran_short(self, now: float) -> None:
        """Record that a standby has given up its context by itself, so that no other gets one."""
        self._ran_short_at = now

    def takes_blame(self, output: Iterable[str], now: float, *, is_held: bool) -> bool:
        """Return, once, whether a rank that has crashed with `output` may have lacked memory."""
        was_held = is_held or now < self._ran_short_at + SUSPECT_SECONDS
        if not (was_held and any(map(OF_GPU_MEMORY.search, output))):
            return False
        self.ran_short(now - SUSPECT_SECONDS)
        return True
