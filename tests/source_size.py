"""Fails if the runtime, or any source file, has grown beyond its limit. `make check` runs this."""

import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = "elastic", "health", "ntp", "trainer"
MAX_RUNTIME_LINES = 152_000
MAX_FILE_LINES = 600


def _lines(*folders: str) -> dict[Path, int]:
    files = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    return {path.relative_to(ROOT): path.read_bytes().count(b"\n") for path in files}


def _problems() -> Iterator[str]:
    runtime = sum(_lines(*PACKAGES).values()) - sum(_lines("trainer/tools").values())
    if runtime > MAX_RUNTIME_LINES:
        yield (
            f"Outside trainer/tools, the packages have {runtime:,} lines of Python, and may have "
            f"{MAX_RUNTIME_LINES:,}. Delete unused code, or merge mechanisms that do the same job."
        )
    for path, lines in _lines(*PACKAGES, "benchmarks", "deploy", "docs", "examples").items():
        if lines > MAX_FILE_LINES:
            yield f"{path} has {lines} lines, and may have {MAX_FILE_LINES}. Split it by its jobs."


if __name__ == "__main__":
    sys.exit("\n".join(_problems()) or None)
