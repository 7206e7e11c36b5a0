"""The launcher's display of a run whose files another process writes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from journals import event_of

from everstep.elastic.run_files.tail import RunTail


def lines(generation: int, *steps: int) -> str:
    return "".join(json.dumps({"generation": generation, "step": step}) + "\n" for step in steps)


def test_a_run_that_goes_on_shows_only_what_is_new(tmp_path: Path) -> None:
    (tmp_path / "journal.jsonl").write_text('{"event": "start"}\n')
    steps = tmp_path / "steps.jsonl"
    steps.write_text(lines(1, 0, 1, 2, 3))
    seen: list[tuple[str, Any]] = []

    def listen(entry: Any) -> None:
        seen.append((event_of(entry), entry["step"] if isinstance(entry, dict) else None))

    tail = RunTail(tmp_path, listen)
    with (tmp_path / "journal.jsonl").open("a") as journal:
        journal.write('{"event": "restart"}\n')
    tail.deliver()
    assert (seen, tail.reached) == ([("restart", None)], -1)
    # Two steps are taken back, and one of them is there again.
    steps.write_text(lines(1, 0, 1) + lines(4, 2))
    tail.deliver()
    assert (seen[1:], tail.reached) == ([("step", 2)], 2)


def test_lines_that_take_the_place_of_others_are_seen_however_many_there_are(
    tmp_path: Path,
) -> None:
    steps = tmp_path / "steps.jsonl"
    steps.write_text(lines(1, 0, 1, 2, 3))
    seen: list[int] = []
    tail = RunTail(tmp_path, lambda fields: seen.append(fields["step"]))
    steps.write_text(lines(1, 0, 1) + lines(4, 2, 3, 4, 5, 6))
    tail.deliver()
    assert seen == [2, 3, 4, 5, 6]
