"""Decides which steps of a run do the same work, and so have the same full speed. Pure.

Steps of different launches are compared only if the journal shows the same command and code for
both. A launch that has recorded no command stands alone.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
from xxhash import xxh3_64_hexdigest

from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.journal.requests import UpdateAppliedEntry
from everstep.elastic.run_files.full_speed import FULL, FullSpeed, Strength

ROUTER_WARM_UP_STEPS = 1000
"""The first steps of an MoE, whose speed rises or falls while its routers learn. In Megatron-LM's
golden values, it changes by up to a third, and settles within 500 steps."""
KEPT = 16
"""The number of recently used workloads whose full speed is remembered."""


class Workload(NamedTuple):
    """The properties that determine how long a step takes at full speed.

    `program` identifies the command, the code and any update.
    """

    program: tuple[str, ...] = ()
    gpu_type: str = ""
    gpus: int = 0
    size: int = 0
    batch: int = 0


class _Generation(NamedTuple):
    """The properties of a plan that are needed to classify the time of its steps.

    `size` is the number of replicas, or 0 in a job of fixed size. If steps may run a smaller batch
    and leave the remaining samples to later ones, the steps whose samples lie within `varied` defer
    or catch up, unlike those of a ramp.
    """

    strength: Strength = Strength()
    size: int = 0
    varied: tuple[int, int] | None = None


@dataclass(slots=True)
class Workloads:
    """What a run executes now, and the full speeds of its recent workloads."""

    _command: str = ""
    _code: str = ""
    _update: str = ""
    _is_moe: bool = False
    _generations: dict[int, _Generation] = field(default_factory=dict)
    # The largest batch of any plan since the job's last start.
    _batch: int = 0
    # The one in use is last.
    _speeds: list[tuple[Workload, FullSpeed]] = field(
        default_factory=lambda: [(Workload(), FullSpeed())]
    )

    @property
    def current(self) -> Workload:
        """The workload in use."""
        return self._speeds[-1][0]

    @property
    def speed(self) -> FullSpeed:
        """The full speed of the workload in use."""
        return self._speeds[-1][1]

    def start(self, entry: StartEntry | RestartEntry) -> None:
        """Note the command and the code of a launch."""
        self._command = entry.command_digest or f"unknown at {entry.at}"
        if not entry.command_digest:
            del self._speeds[:-1]
        self.speed.start_again()
        self._is_moe = bool(entry.is_moe)
        # A controller may know only some of the files, so unequal lists alone show no change.
        if isinstance(entry, StartEntry) or entry.changed_code:
            self._code = digest_of(entry.code or {})
        update = entry.update if isinstance(entry, RestartEntry) else None
        self._update = update["id"] if update else ""

    def update(self, entry: UpdateAppliedEntry) -> None:
        """Note an update, which may have changed any flag or code."""
        self._update = entry.id

    def add_plan(self, plan: PlanEntry) -> None:
        """Note the size, the batch and the throughput of a plan."""
        batch = sum(plan.batch_split)
        deferred = plan.deferred_samples or 0
        self._batch = max(self._batch, batch + deferred)
        share = batch / self._batch if deferred else 1.0
        strength = Strength(1.0 if plan.throughput >= FULL else plan.throughput, share)
        size = plan.full_replicas or 0
        largest = batch + deferred + (plan.caught_up_samples or 0)
        varied = (batch, largest) if deferred else None
        self._generations[plan.generation] = _Generation(strength, size, varied)

    def forget_batch(self) -> None:
        """Let the plans of a new launch have a smaller batch."""
        self._batch = 0

    def varies(self, generation: int) -> bool:
        """Return whether the steps of a plan may defer samples."""
        return self._generations.get(generation, _Generation()).varied is not None

    def of_step(self, line: Mapping[str, Any]) -> tuple[Strength, Workload]:
        """Return the strength and the workload of a line of steps.jsonl."""
        strength, size, varied = self._generations.get(line["generation"], _Generation())
        batch = line.get("samples") or self._batch
        if varied and varied[0] <= (samples := line.get("samples") or 0) <= varied[1]:
            strength = strength._replace(share=samples / self._batch)
            batch = self._batch
        elif varied:
            strength = strength._replace(share=1.0)
        if self._is_moe and line["step"] < ROUTER_WARM_UP_STEPS:
            strength = strength._replace(is_warm_up=True)
        return strength, Workload(
            (self._command, self._code, self._update),
            line.get("gpu_type") or "",
            line.get("gpus") or 0,
            size,
            batch,
        )

    def use(self, workload: Workload) -> None:
        """Switch to a workload, with all that was measured for it earlier."""
        speeds = dict(self._speeds)
        speed = speeds.pop(workload, None) or FullSpeed()
        self._speeds = [*speeds.items(), (workload, speed)][-KEPT:]


def digest_of(value: object) -> str:
    """Return a short digest of a JSON value, whatever the order of its keys."""
    return xxh3_64_hexdigest(msgspec.json.encode(value, order="sorted"))
