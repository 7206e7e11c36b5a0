"""`everstep health check`: what the devices of this host compute, remember and exchange.

The checks run in a process of their own (`trainer.burn_in.command`), as a broken device may end it,
or keep it for ever; what it found before counts.
"""

from __future__ import annotations

import asyncio
import json
import os
import select
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.store.open import open_store
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.trainer.burn_in.findings import Finding, Outcome, compared, speed_key

IMPORT_SECONDS = 300.0
"""In which torch has to be imported."""
LIMITS = {"quick": 60.0, "long": 900.0}
"""Seconds for all checks behind that."""
KILLED_SECONDS = 5.0
"""A process that a driver keeps may not end when it is killed."""
STORE_SECONDS = 30.0
DIAGNOSTICS = "NVIDIA diagnostics (dcgmi)"
KEPT_SPEEDS = 5
EXIT_CODES = {Outcome.WRONG: 2, Outcome.SLOW: 1, Outcome.WELL: 0}
"""By the worst outcome; 3: nothing could be tested."""


def history_file() -> Path:
    """Where the speeds of the last passes are kept."""
    cache = os.environ.get("XDG_CACHE_HOME") or str(Path.home() / ".cache")
    return Path(cache) / "everstep" / "speeds.json"


def check_node(level: str) -> Iterator[Finding]:
    """Check all devices at this `level`, quick or long; yields the findings as they come."""
    command = [sys.executable, "-m", "everstep.trainer.burn_in.command", level]
    with tempfile.TemporaryFile() as errors:
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors)
        try:
            if (end := (yield from _read(process, LIMITS[level]))) is not None:
                errors.seek(0)
                said = errors.read().decode(errors="replace").strip().splitlines()
                yield _finding("all", Outcome.WRONG, end + (f": {said[-1]}" if said else ""))
        finally:
            process.kill()
            with suppress(subprocess.TimeoutExpired):
                process.wait(KILLED_SECONDS)
            assert process.stdout is not None
            process.stdout.close()


def compare_speeds(findings: Sequence[Finding]) -> list[Finding]:
    """The findings of a long check, with slow devices marked; keeps the speeds of the others."""
    history = history_file()
    known: dict[str, list[float]] = {}
    with suppress(OSError, ValueError):
        known = json.loads(history.read_text())
    found = compared(findings, known)
    for finding in found:
        if finding.outcome is Outcome.WELL and finding.speed is not None:
            earlier = known.get(speed_key(finding), [])
            known[speed_key(finding)] = [*earlier, finding.speed][-KEPT_SPEEDS:]
    with suppress(OSError):
        history.parent.mkdir(parents=True, exist_ok=True)
        history.write_text(json.dumps(known))
    return found


def check_store(config: StoreConfig) -> Finding:
    """Whether the store of a job answers this host."""
    if not config.endpoints:
        return _finding("store", Outcome.NOT_TESTED, "store.endpoints names none")

    async def ask() -> float:
        async with open_store(config, Path(os.devnull)) as store:
            began = time.perf_counter()
            await store.get("health")
            return time.perf_counter() - began

    try:
        seconds = asyncio.run(asyncio.wait_for(ask(), STORE_SECONDS))
    except TimeoutError:
        return _finding("store", Outcome.WRONG, f"it has not answered for {STORE_SECONDS:g} s")
    except (ValueError, StoreUnavailable, StoreRefused) as error:
        return _finding("store", Outcome.WRONG, str(error))
    return _finding("store", Outcome.WELL, f"it answers within {1000 * seconds:.1f} ms")


def exit_code(findings: Sequence[Finding]) -> int:
    """0: all that could be tested is well, 1: something is slow, 2: something is wrong, 3: nothing
    could be tested."""
    outcomes = {finding.outcome for finding in findings}
    return next((code for outcome, code in EXIT_CODES.items() if outcome in outcomes), 3)


def _read(
    process: subprocess.Popen[bytes], limit_seconds: float
) -> Generator[Finding, None, str | None]:
    """Yield what the process finds; returns how it ended, if that was not well."""
    assert process.stdout is not None
    until = time.monotonic() + IMPORT_SECONDS
    rest = b""
    while True:
        left = until - time.monotonic()
        if left <= 0 or not select.select([process.stdout], [], [], left)[0]:
            return "the checks did not end: a device hangs"
        data = os.read(process.stdout.fileno(), 1 << 16)
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            # Libraries may write there too.
            with suppress(ValueError):
                entry = json.loads(line)
                if "started" in entry:
                    until = time.monotonic() + limit_seconds
                else:
                    yield Finding(**{**entry, "outcome": Outcome(entry["outcome"])})
        if not data:
            break
    status = process.wait()
    return f"the checks ended with {status}" if status else None


def diagnose(level: int) -> Finding:
    """What NVIDIA's own diagnostics say at this `level`, if they are there."""
    program = shutil.which("dcgmi")
    if program is None:
        return _finding(DIAGNOSTICS, Outcome.NOT_TESTED, "dcgmi is not installed")
    ran = subprocess.run(
        [program, "diag", "-r", str(level), "-j"], capture_output=True, check=False, text=True
    )
    failed = sorted(_failed_tests(ran.stdout))
    if failed:
        return _finding(DIAGNOSTICS, Outcome.WRONG, ", ".join(failed))
    if ran.returncode:
        said = (ran.stderr or ran.stdout).strip().splitlines() or ["it says nothing"]
        return _finding(
            DIAGNOSTICS, Outcome.NOT_TESTED, f"dcgmi ended with {ran.returncode}: {said[-1]}"
        )
    return _finding(DIAGNOSTICS, Outcome.WELL, f"level {level}")


def _failed_tests(output: str) -> Iterator[str]:
    """The names of tests with a result that is a failure, wherever they are in the JSON."""
    try:
        left: list[Any] = [json.loads(output)]
    except ValueError:
        return
    while left:
        part = left.pop()
        if isinstance(part, list):
            left += part
        elif isinstance(part, dict):
            results = part.get("results", [])
            if isinstance(results, list) and any(
                isinstance(each, dict) and str(each.get("status", "")).lower() == "fail"
                for each in results
            ):
                yield str(part.get("name", "a test"))
            left += part.values()


def _finding(check: str, outcome: Outcome, detail: str) -> Finding:
    return Finding(check, "node", outcome, detail)
