"""A record of what was logged to TensorBoard and W&B up to each iteration.

The record lets the next logging process remove the values of iterations that are redone, and resend
the values that W&B never received. Each logging process writes one JSONL file. Its header has the
paths of the log files and the first iteration, and is followed by a `Mark` for each iteration.

The curves of an earlier `Attempt` are never removed, because they show why the run went back.
"""

from __future__ import annotations

import json
import mmap
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, NamedTuple

Rows = list[tuple[int, dict[str, Any]]]
"""Values that were logged to W&B, each with its step."""
HEADER_LINES = 3


class Mark(NamedTuple):
    """How far the TensorBoard and W&B logs had been written at the end of an iteration.

    `event_bytes` is the size of the event file. `rows` were logged to W&B since the previous mark.
    """

    iteration: int
    event_bytes: int
    rows: Rows


class Attempt(NamedTuple):
    """The training since a run last went back, as the plan `generation` sees it."""

    generation: int = 0
    first_generation: int = 0
    options: str = ""
    """The skips, seed and hyperparameters. With others, an iteration is no repetition."""
    iteration: int = 0
    """The iteration after which the plan resumes."""

    def includes(self, header: dict[str, Any]) -> bool:
        """Return whether the process that wrote this header was part of the attempt."""
        has_same_options = header.get("options", self.options) == self.options
        return bool(has_same_options and header.get("generation", 0) >= self.first_generation)


class LoggedSteps:
    """The files in `folder` that record what each iteration logged to TensorBoard and W&B.

    All nodes share these files. Methods raise OSError.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        self._earlier = sorted(folder.glob("[0-9]*.jsonl"), reverse=True)
        number = int(self._earlier[0].stem) + 1 if self._earlier else 0
        self._path = folder / f"{number:06}.jsonl"

    @property
    def is_first(self) -> bool:
        """Whether no earlier process has logged."""
        return not self._earlier

    def left_behind(self, attempt: Attempt) -> str:
        """Return the name of the last process that trained, if `attempt` has gone back from it."""
        for path in self._earlier:
            header = _header(path)
            if "begins" not in header:
                continue
            iterations = (mark.iteration for _, mark in _marks_backwards(path))
            if attempt.includes(header) or next(iterations, header["begins"]) <= attempt.iteration:
                return ""
            return path.stem
        return ""

    def note(self, **header: str | int) -> None:
        """Append header fields to this process's record of what it has logged.

        The fields are `event_file` (TensorBoard's file), `offline_file` (W&B's file) and `begins`
        (the iteration at which logging begins), with the `generation` and `options` of its attempt.
        """
        self._append([header])

    def add(self, marks: Sequence[Mark]) -> None:
        """Record what finished iterations have logged, and sync the file to survive a node loss."""
        self._append(marks)

    def offline_files(self, attempt: Attempt, run_id: str) -> list[Path]:
        """Return the files that the attempt's earlier processes wrote for an offline W&B run."""
        paths = (path for path in self._earlier if not path.with_suffix(".kept").exists())
        headers = filter(attempt.includes, map(_header, paths))
        files = (Path(header.get("offline_file", "")) for header in headers)
        return [path for path in files if path.name == f"run-{run_id}.wandb"]

    def roll_back(self, iteration: int, attempt: Attempt, curves: Path | None) -> None:
        """Remove from the record what earlier processes logged after `iteration`.

        This also truncates the event files of the same `attempt` in the directory `curves`.

        TensorBoard's own purge uses the step of an event. It would also remove Megatron's "vs
        samples" plots, whose steps are sample counts.
        """
        for path in list(self._earlier):
            header = _header(path)
            events = header.get("event_file")
            # A later recovery from memory cannot tell where the attempt began.
            kept = path.with_suffix(".kept")
            if not attempt.includes(header):
                kept.touch()
            if events and (kept.exists() or Path(events).parent != curves):
                events = None
            if header.get("begins", iteration) >= iteration:
                if events:
                    Path(events).unlink(missing_ok=True)
                path.unlink()
                kept.unlink(missing_ok=True)
                self._earlier.remove(path)
                continue
            for end, mark in _marks_backwards(path):
                if mark.iteration > iteration:
                    continue
                # If the record ends too early, logging a step twice is better than losing it.
                if mark.iteration == iteration or end < path.stat().st_size:
                    if events:
                        _shorten(Path(events), mark.event_bytes)
                    _shorten(path, end)
                break
            break

    def rows_from(self, step: int) -> Rows:
        """Return the rows that earlier processes logged to W&B from `step` on, oldest first."""
        marks = (mark for path in self._earlier for _, mark in _marks_backwards(path))
        recent = list(takewhile(lambda mark: mark.iteration >= step, marks))
        return [(at, row) for mark in reversed(recent) for at, row in mark.rows if at >= step]

    def _append(self, lines: Sequence[object]) -> None:
        with self._path.open("a") as file:
            file.write("".join(f"{json.dumps(line)}\n" for line in lines))
            file.flush()
            os.fsync(file.fileno())


def _header(path: Path) -> dict[str, Any]:
    header: dict[str, Any] = {}
    with path.open("rb") as file:
        for line in islice(file, HEADER_LINES):
            with suppress(ValueError):
                header |= json.loads(line) if line.startswith(b"{") else {}
    return header


def _marks_backwards(path: Path) -> Iterator[tuple[int, Mark]]:
    """Yield a file's per-iteration log records, newest first, each with its end offset in bytes."""
    if not path.stat().st_size:
        return
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
        end = content.rfind(b"\n") + 1
        while end:
            start = content.rfind(b"\n", 0, end - 1) + 1
            try:
                found = json.loads(content[start:end])
            except ValueError:
                found = None  # A full disk cut this line short.
            if isinstance(found, list):
                yield end, Mark(*found)
            end = start


def _shorten(path: Path, size: int) -> None:
    # An event file may be on the disk of another node.
    with suppress(FileNotFoundError):
        if path.stat().st_size > size:
            os.truncate(path, size)
