"""The checks of ``everstep health check``: GPU tests, access to etcd, and NVIDIA's diagnostics.

The GPU tests run in a subprocess (`trainer.burn_in.command`), because a broken GPU may crash or
hang them. Results that arrive before that still count.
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
from everstep.elastic.linux.any_user import user_cache
from everstep.elastic.store.open import open_store
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.trainer.burn_in.findings import BurnInOutcome, Finding, compared, speed_key

IMPORT_SECONDS = 300.0
"""The time allowed for importing torch."""
LIMITS = {"quick": 60.0, "long": 900.0}
"""The seconds allowed for all GPU tests of each level (quick or long), after torch is imported."""
KILLED_SECONDS = 5.0
"""The time to wait for a killed process, which may never end if it is stuck in a driver."""
STORE_SECONDS = 30.0
DIAGNOSTICS = "NVIDIA diagnostics (dcgmi)"
KEPT_SPEEDS = 5
PCI_DEVICES = Path("/sys/bus/pci/devices")
_NVIDIA = "0x10de"
_DISPLAY_CONTROLLER = "0x03"
EXIT_CODES = {BurnInOutcome.WRONG: 2, BurnInOutcome.SLOW: 1, BurnInOutcome.HEALTHY: 0}
"""The exit code for the worst outcome. The code is 3 if nothing could be tested."""


def history_file() -> Path:
    """Return the path of the file that keeps the GPU speeds measured in earlier health checks."""
    return user_cache() / "speeds.json"


def check_node(level: str) -> Iterator[Finding]:
    """Test the idle devices at `level` (quick or long), and yield each finding as it arrives."""
    command = [sys.executable, "-m", "everstep.trainer.burn_in.command", level]
    with tempfile.TemporaryFile() as errors:
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors)
        try:
            if (end := (yield from _read(process, LIMITS[level]))) is not None:
                errors.seek(0)
                said = errors.read().decode(errors="replace").strip().splitlines()
                yield _finding("all", BurnInOutcome.WRONG, end + (f": {said[-1]}" if said else ""))
        finally:
            process.kill()
            with suppress(subprocess.TimeoutExpired):
                process.wait(KILLED_SECONDS)
            assert process.stdout is not None
            process.stdout.close()


def check_absent_gpus(findings: Sequence[Finding]) -> Finding | None:
    """If `check_node` fell back to the CPU, return whether that is a fault of this host."""
    if all(finding.device != "cpu" for finding in findings):
        return None
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return _finding("GPUs", BurnInOutcome.NOT_TESTED, "CUDA_VISIBLE_DEVICES hides all GPUs")
    # Unlike NVML and /proc, the bus lists a GPU whose driver did not load.
    if not (count := sum(map(_is_gpu, PCI_DEVICES.glob("*")))):
        return _finding("GPUs", BurnInOutcome.NOT_TESTED, "this host has no NVIDIA GPU")
    return _finding(
        "GPUs",
        BurnInOutcome.WRONG,
        f"torch sees no GPU, but the PCI bus has {count}. Check that nvidia-smi works here and "
        "that torch is a CUDA build, or set CUDA_VISIBLE_DEVICES= to test only the CPU",
    )


def compare_speeds(findings: Sequence[Finding]) -> list[Finding]:
    """Mark the slow GPUs in a health check's results, and save healthy speeds for later checks."""
    history = history_file()
    known: dict[str, list[float]] = {}
    with suppress(OSError, ValueError):
        known = json.loads(history.read_text())
    found = compared(findings, known)
    for finding in found:
        if finding.outcome is BurnInOutcome.HEALTHY and finding.speed is not None:
            earlier = known.get(speed_key(finding), [])
            known[speed_key(finding)] = [*earlier, finding.speed][-KEPT_SPEEDS:]
    with suppress(OSError):
        history.parent.mkdir(parents=True, exist_ok=True)
        history.write_text(json.dumps(known))
    return found


def check_store(config: StoreConfig) -> Finding:
    """Check that this host can reach a job's key-value store."""
    if not config.endpoints:
        return _finding("store", BurnInOutcome.NOT_TESTED, "store.endpoints is not set")

    async def ask() -> float:
        async with open_store(config, Path(os.devnull)) as store:
            began = time.perf_counter()
            await store.get("health")
            return time.perf_counter() - began

    try:
        seconds = asyncio.run(asyncio.wait_for(ask(), STORE_SECONDS))
    except TimeoutError:
        return _finding("store", BurnInOutcome.WRONG, f"no answer within {STORE_SECONDS:g} s")
    except (ValueError, StoreUnavailable, StoreRefused) as error:
        return _finding("store", BurnInOutcome.WRONG, str(error))
    return _finding("store", BurnInOutcome.HEALTHY, f"answered in {1000 * seconds:.1f} ms")


def exit_code(findings: Sequence[Finding]) -> int:
    """Return 0 if all is healthy, 1 if a device is slow, 2 if a test failed, and 3 if none ran."""
    outcomes = {finding.outcome for finding in findings}
    return next((code for outcome, code in EXIT_CODES.items() if outcome in outcomes), 3)


def _is_gpu(device: Path) -> bool:
    try:
        vendor, kind = ((device / name).read_text() for name in ("vendor", "class"))
    except OSError:
        return False
    return vendor.startswith(_NVIDIA) and kind.startswith(_DISPLAY_CONTROLLER)


def _read(
    process: subprocess.Popen[bytes], limit_seconds: float
) -> Generator[Finding, None, str | None]:
    """Yield the results of the GPU test subprocess. Return the problem if it hangs or fails."""
    assert process.stdout is not None
    until = time.monotonic() + IMPORT_SECONDS
    rest = b""
    while True:
        left = until - time.monotonic()
        if left <= 0 or not select.select([process.stdout], [], [], left)[0]:
            return "the tests did not finish, so a device may hang"
        data = os.read(process.stdout.fileno(), 1 << 16)
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            # Libraries may write to the same output.
            with suppress(ValueError):
                entry = json.loads(line)
                if "started" in entry:
                    until = time.monotonic() + limit_seconds
                else:
                    yield Finding(**{**entry, "outcome": BurnInOutcome(entry["outcome"])})
        if not data:
            break
    status = process.wait()
    return f"the tests exited with code {status}" if status else None


def diagnose(level: int, *, is_idle: bool = True) -> Finding:
    """Run NVIDIA's dcgmi diagnostics at `level`, if they are installed, and return the result."""
    if not is_idle:
        return _finding(
            DIAGNOSTICS, BurnInOutcome.NOT_TESTED, "dcgmi would load the GPUs in use too"
        )
    program = shutil.which("dcgmi")
    if program is None:
        return _finding(DIAGNOSTICS, BurnInOutcome.NOT_TESTED, "dcgmi is not installed")
    ran = subprocess.run(
        [program, "diag", "-r", str(level), "-j"], capture_output=True, check=False, text=True
    )
    failed = sorted(_failed_tests(ran.stdout))
    if failed:
        return _finding(DIAGNOSTICS, BurnInOutcome.WRONG, ", ".join(failed))
    if ran.returncode:
        said = (ran.stderr or ran.stdout).strip().splitlines() or ["no output"]
        return _finding(
            DIAGNOSTICS,
            BurnInOutcome.NOT_TESTED,
            f"dcgmi exited with code {ran.returncode}: {said[-1]}",
        )
    return _finding(DIAGNOSTICS, BurnInOutcome.HEALTHY, f"level {level}")


def _failed_tests(output: str) -> Iterator[str]:
    """Yield the names of the failed tests, wherever they are in dcgmi's JSON output."""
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
                isinstance(result, dict) and str(result.get("status", "")).lower() == "fail"
                for result in results
            ):
                yield str(part.get("name", "a test"))
            left += part.values()


def _finding(check: str, outcome: BurnInOutcome, detail: str) -> Finding:
    return Finding(check, "node", outcome, detail)
