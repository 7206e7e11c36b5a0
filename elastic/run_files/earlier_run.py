"""What the files of a run say to the one that goes on from there."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.config.yaml_file import YamlRefused, read_yaml
from everstep.elastic.protocol.data_order import merged
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.failures import FailureEntry, FaultInjectedEntry
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry, WorkersReadyEntry
from everstep.elastic.protocol.journal.requests import UpdateAppliedEntry
from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE
from everstep.elastic.run_files.lines import read_journal, read_lines, read_summary
from everstep.elastic.run_files.run_dir import INPUTS, JOURNAL, STEPS
from everstep.ntp.layout.ranges import Range

STAGES: Final = "stages"
"""The name of the trainer's record of the training stages among the stored settings."""
_MEMBER = re.compile(r"node(\d+)/\d+#(\d+)")


@dataclass(frozen=True, slots=True)
class EarlierRun:
    """A run that began, as its files say, however it ended.

    `settings` are those that change its mathematics, as far as they are known, and `config` all, by
    section. `committed_steps` is the number of steps in its history. `completed`: it ended because
    it had no step left. `struck` are the injected faults that struck, and `lives` the newest life
    of each node's agent: what an earlier life was known by is never used again. `on_disks` are the
    checkpoints that were complete on the disks of the nodes, and may still be. `left_out` are the
    data steps that no step takes any more. `code` has the digests of the user's files that it ran
    last, by name; it is empty if the journal does not say. `stages` is the record of its last
    start, and `update` has the id, step and settings of the last update that was applied since.
    """

    job: str | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    config: Mapping[str, Any] = field(default_factory=dict)
    committed_steps: int = 0
    completed: bool = False
    struck: frozenset[int] = frozenset()
    lives: Mapping[int, int] = field(default_factory=dict)
    on_disks: frozenset[CheckpointId] = frozenset()
    left_out: tuple[Range, ...] = ()
    code: Mapping[str, str] = field(default_factory=dict)
    stages: Mapping[str, Any] | None = None
    update: Mapping[str, Any] | None = None


class _Line(msgspec.Struct):
    step: int


def read_earlier(run_dir: Path) -> EarlierRun | None:
    """The run in a directory; None if none began there. Raises OSError."""
    if not (run_dir / JOURNAL).exists():
        return None
    begun = StartEntry()
    code: Mapping[str, str] = {}
    stages: Mapping[str, Any] | None = None
    update: Mapping[str, Any] | None = None
    struck: set[int] = set()
    lives: dict[int, int] = {}
    on_disks: set[CheckpointId] = set()
    left_out: list[Range] = []
    for entry in read_journal(run_dir):
        match entry:
            case StartEntry():
                begun, code = entry, entry.code or {}
                stages = (entry.settings or {}).get(STAGES)
            case RestartEntry():
                code, stages, update = entry.code or {}, entry.stages or None, None
            case UpdateAppliedEntry():
                update = {"id": entry.id, "step": entry.step, "settings": entry.settings}
            case FaultInjectedEntry():
                struck.add(entry.fault)
            case CheckpointEntry(tier=Tier.LOCAL):
                on_disks.add(CheckpointId(entry.step, entry.generation))
            case RollbackEntry(data=(first, last)):
                left_out.append(Range(first, last + 1))
            case WorkersReadyEntry():
                _count_lives(lives, entry.ready)
            case FailureEntry(member=str(member)):
                _count_lives(lives, [member])
            case _:
                pass
    steps = read_lines(run_dir / STEPS, _Line, on_damage=lambda _: None)
    return EarlierRun(
        job=begun.job or None,
        settings=begun.settings or {},
        config=read_config(run_dir),
        committed_steps=max((line.step for _, line in steps), default=-1) + 1,
        completed=read_summary(run_dir).get("outcome") == "completed",
        struck=frozenset(struck),
        lives=lives,
        on_disks=frozenset(on_disks),
        left_out=merged(left_out),
        code=code,
        stages=stages,
        update=update,
    )


def read_config(run_dir: Path) -> Mapping[str, Any]:
    """The settings with which a run was started last, by section; none if they cannot be read."""
    try:
        found = read_yaml(run_dir / INPUTS[0])
    except YamlRefused:
        return {}
    return found if isinstance(found, dict) else {}


def _count_lives(lives: dict[int, int], members: Sequence[str]) -> None:
    """Take note of the lives that these workers belong to."""
    for member in members:
        if found := _MEMBER.fullmatch(member):
            node, incarnation = int(found[1]), int(found[2])
            life = (incarnation - 1) // INCARNATIONS_PER_LIFE + 1
            lives[node] = max(life, lives.get(node, 0))
