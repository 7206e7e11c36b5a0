"""Writes the journals and steps of runs for `everstep report`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from journals import complete

Entries = list[dict[str, Any]]
NASTY = '<script>"\n'


def plan(at: float, generation: int, slots: dict[str, str | None], **kwargs: Any) -> dict[str, Any]:
    return {
        "event": "plan", "at": at, "generation": generation, "action": "REDUCE_TP",
        "reason": f"because of {NASTY}", "throughput": 1.0, "redone": False, "kept_samples": 0,
        "redone_samples": 0, "lost_steps": 0, "degrees": [[4]], "slots": slots,
    } | kwargs  # fmt: skip


def failure(at: float, number: int, generation: int) -> dict[str, Any]:
    return {
        "event": "failure", "id": f"node0/1#{number}", "kind": "process_exit", "severity": "fatal",
        "device": "node0/1", "member": f"node0/1#{number}", "evidence": NASTY, "signals": [],
        "fault_at": None, "fault_phase": None, "phase": "running", "at_step": number,
        "placed": True, "generation": generation, "detected_at": at, "at": at,
    }  # fmt: skip


def write(run_dir: Path, journal: Entries, steps: Entries) -> None:
    run_dir.mkdir(exist_ok=True)
    for name, entries in ("journal.jsonl", journal), ("steps.jsonl", steps):
        (run_dir / name).write_text(
            "".join(json.dumps(complete(entry)) + "\n" for entry in entries)
        )


def steps(number: int) -> Entries:
    usual = {"generation": 1, "seconds": 1.0}
    return [
        usual | {"step": step, "at": 104.0 + step, "loss": 3.0 / (step + 1)}
        for step in range(number)
    ]
