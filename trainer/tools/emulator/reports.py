"""The emulator's reports of bugs that raise no error on a GPU, and the file that collects them."""

from __future__ import annotations

import json
import os
import sys
import threading
import traceback
from dataclasses import asdict, dataclass
from pathlib import Path

VARIABLE = "EMULATED_GPU_REPORTS"
"""It names the file to which all processes append. Without it, reports go to standard error."""
FRAMES = 10
HARMLESS = {
    # Megatron-LM 0.20 frees each initial weight while a side stream copies it. The stream that owns
    # the memory allocates nothing until it has waited for that stream, so nothing reuses it.
    ("FREED", "param_and_grad_buffer.py", "__init__"),
}
"""Findings in other projects that are left out: their kind, and the innermost file and function."""


@dataclass(frozen=True)
class Report:
    """One finding. Its `kind` is RACE, FREED, CONTEXT, GIL or MISMATCH."""

    kind: str
    text: str
    where: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}\n{self.where}"


def report(kind: str, text: str) -> None:
    """Record a finding, with the stack of this thread."""
    frames = [each for each in traceback.extract_stack() if not _is_own(each.filename)]
    if frames and (kind, Path(frames[-1].filename).name, frames[-1].name) in HARMLESS:
        return
    where = f"  in process {os.getpid()}, {threading.current_thread().name}:\n"
    found = Report(kind, text, where + "".join(traceback.format_list(frames[-FRAMES:])))
    try:
        with Path(os.environ[VARIABLE]).open("ab", buffering=0) as file:
            file.write(json.dumps(asdict(found)).encode() + b"\n")
    except (KeyError, FileNotFoundError):  # A background process may outlive the file's directory.
        print(found, file=sys.stderr)


def _is_own(file: str) -> bool:
    """Whether a file is part of this package, or of what the tests add to it."""
    return "/trainer/tools/emulator/" in file or "/tests/emulator/" in file


def read_reports(path: Path) -> list[Report]:
    """The findings in a file. Of those that several processes made, the first one is returned."""
    distinct: dict[tuple[str, str], Report] = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        found = Report(**json.loads(line))
        distinct.setdefault((found.kind, found.text), found)
    return list(distinct.values())
