"""Runs one job with the probe until its schedule ends, on this node and in step with the others."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
import psutil
from msgspec.structs import replace

from everstep.elastic.linux import landlock
from everstep.elastic.linux.system_calls import adopt_orphans, as_child
from everstep.elastic.protocol.journal.recovery import WaitingForDevicesEntry
from everstep.elastic.run_files.lines import read_journal
from everstep.elastic.run_files.output import unprefixed
from everstep.elastic.run_files.ownership import check_verification
from everstep.elastic.store.private_etcd import temporary_directory
from everstep.trainer.tools.verify import records
from everstep.trainer.tools.verify.orders import PLACEHOLDER, VARIABLE, Orders

STARTUP: Final = Path(__file__).parent / "probe" / "probe_startup"
_POLL_SECONDS: Final = 0.5
_PROGRESS_SECONDS: Final = 10.0
_STOP_SECONDS: Final = 30.0
_JOIN_SECONDS: Final = 1800.0
_LOG_LINES: Final = 20


class Node:
    """One of the hosts that run ``everstep verify``, which meet in `folder`.

    Raises ValueError or OSError.
    """

    def __init__(self, folder: Path, number: int, nodes: int) -> None:
        self.folder = folder.resolve()
        self.number = number
        self._nodes = nodes
        if (self.folder / "nodes" / f"start-{number}").exists():
            raise ValueError(f"{folder} holds an earlier verification. Give a new --run-dir.")
        # No node writes any of these files until all have met.
        check_verification(folder)
        (self.folder / "nodes").mkdir(parents=True, exist_ok=True)
        # torchrun gives each rank its own session, so ranks can outlive it.
        adopt_orphans()
        self._meet("start")

    def output_of(self, title: str, line: Sequence[str], orders: Orders) -> str:
        """Run a command that ends by itself, and return what it prints. Raises ValueError."""
        output = Path(orders.folder, f"node-{self.number}.out")
        with self._running(line, orders, output) as process:
            self._follow(title, process, orders)
            if process.poll():
                said = unprefixed(self._log(orders).read_text(errors="replace"))
                orders.end(said.rpartition("refused: ")[2].strip() or f"{title} failed.")
        if problem := orders.ending():
            raise ValueError(problem)
        return output.read_text()

    def train(self, title: str, line: Sequence[str], orders: Orders) -> str:
        """Run a job, and return why it did not reach the end of its schedule, or ""."""
        with self._running(line, orders, self._log(orders)) as process:
            self._follow(title, process, orders)
            if orders.ending() is None:
                orders.end(self._exit_message(process, orders))
        return orders.ending() or ""

    @contextmanager
    def _running(
        self, line: Sequence[str], orders: Orders, output: Path
    ) -> Iterator[subprocess.Popen[bytes]]:
        orders.scratch.mkdir(parents=True, exist_ok=True)
        # A real run may have files in the usual temporary directory.
        temporary = os.path.realpath(tempfile.mkdtemp(dir=temporary_directory()))
        orders = replace(orders, writable=(*orders.writable, temporary))
        self._orders_file(orders).write_bytes(msgspec.json.encode(orders))
        environment = os.environ | {
            VARIABLE: str(self._orders_file(orders)),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(STARTUP), os.getenv("PYTHONPATH")])),
            "WANDB_MODE": "disabled",
            "TMPDIR": temporary,
            # Its default is in TMPDIR, but the jobs should compile only once.
            "TORCHINDUCTOR_CACHE_DIR": os.getenv("TORCHINDUCTOR_CACHE_DIR")
            or str(Path.home() / ".cache" / "everstep" / "inductor"),
        }
        with output.open("ab") as printed, self._log(orders).open("ab") as log:
            process = subprocess.Popen(
                as_child(*line),
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=printed,
                stderr=log,
                start_new_session=True,
                preexec_fn=_confinement(orders),
            )
        try:
            try:
                yield process
            finally:
                _stop(process)
            self._meet(Path(orders.folder).name)
        except BaseException:
            (self.folder / "nodes" / "interrupted").touch()
            orders.end(f"Node {self.number} was interrupted.")
            raise
        finally:
            for folder in orders.scratch, temporary:
                shutil.rmtree(folder, ignore_errors=True)

    def _follow(self, title: str, process: subprocess.Popen[bytes], orders: Orders) -> None:
        """Show a job's progress until it exits, or must be ended."""
        print(f"{title}.", file=sys.stderr)
        began = shown = time.monotonic()
        probed: set[int] = set()
        while process.poll() is None and orders.ending() is None:
            time.sleep(_POLL_SECONDS)
            self._end_if_unprobed(orders, probed)
            if (now := time.monotonic()) - shown < _PROGRESS_SECONDS:
                continue
            shown = now
            where = "starting"
            if processes := records.read(orders.folder, [0]):
                done = max(processes[-1].updates, default=-1) + 1
                where = f"{done} of {orders.schedule.steps} steps"
            print(f"  {now - began:.0f} s: {where}", file=sys.stderr)
            for entry in read_journal(orders.run_dir):
                if isinstance(entry, WaitingForDevicesEntry):
                    orders.end(f"The job waits for GPUs, because {entry.reason}.")

    def _end_if_unprobed(self, orders: Orders, probed: set[int]) -> None:
        """End the job if a process loads torch without the probe, and so could really save."""

        def is_unprobed(pid: int) -> bool:
            maps = Path(f"/proc/{pid}/maps").read_bytes()
            has_torch = b"libtorch_python" in maps
            if has_torch and bytes(self._orders_file(orders)) in maps:
                probed.add(pid)
            return has_torch and pid not in probed

        for child in psutil.Process().children(recursive=True):
            with suppress(OSError, psutil.Error):
                # The first look is cut short if the process exits or calls exec meanwhile.
                if child.pid in probed or not (is_unprobed(child.pid) and is_unprobed(child.pid)):
                    continue
                orders.end(
                    f"`{' '.join(child.cmdline()[:3])}` was stopped, because everstep cannot "
                    "redirect its outputs. Wrappers must keep PYTHONPATH, as in "
                    "PYTHONPATH=$PYTHONPATH:DIRECTORY, and start a Python that has everstep, "
                    "without -E, -I or -S."
                )
                child.kill()

    def _meet(self, name: str) -> None:
        """Wait until all nodes have come this far."""
        folder = self.folder / "nodes"
        began = time.monotonic()
        (folder / f"{name}-{self.number}").touch()
        shown = began
        while True:
            there = {path.name for path in folder.iterdir()}
            missing = [node for node in range(self._nodes) if f"{name}-{node}" not in there]
            if not missing:
                return
            if "interrupted" in there or (now := time.monotonic()) - began > _JOIN_SECONDS:
                raise ValueError(
                    f"Node {missing[0]} has left, or has not come. Run the command on every node, "
                    "with a new --run-dir that all of them see."
                )
            if now - shown > _PROGRESS_SECONDS:
                shown = now
                print(f"  Waiting for node {missing[0]} in {self.folder}.", file=sys.stderr)
            time.sleep(_POLL_SECONDS)

    def _exit_message(self, process: subprocess.Popen[bytes], orders: Orders) -> str:
        log = self._log(orders)
        # torchrun's own traceback would crowd out the script's.
        printed = log.read_text(errors="replace").partition("] failed (exitcode")[0]
        summary = (
            f"It exited with code {process.returncode} before it had trained "
            f"{orders.schedule.steps} steps. Its log is {log}."
        )
        if "Permission denied" in printed:
            summary += (
                " Native code and other programs may write only to caches and temporary files "
                f"here. If one needs another directory, give the script {PLACEHOLDER} for it."
            )
        return "\n".join([summary, *printed.splitlines()[-_LOG_LINES:]])

    def _log(self, orders: Orders) -> Path:
        return Path(orders.folder, f"node-{self.number}.log")

    def _orders_file(self, orders: Orders) -> Path:
        return Path(orders.folder, f"orders-{self.number}.json")


def _confinement(orders: Orders) -> Callable[[], None] | None:
    """Return the call after which the kernel denies the writes that the probe cannot redirect."""
    # The first version would also forbid moving a file to another directory.
    if landlock.version() < 2:
        return None
    folders = map(Path, (orders.folder, *orders.writable))
    return lambda: landlock.restrict(landlock.ruleset(folders))


def _stop(launcher: subprocess.Popen[bytes]) -> None:
    """End a job as by Ctrl-C twice, which saves nothing, and wait until its GPUs are free."""
    try:
        for seconds in _POLL_SECONDS, _STOP_SECONDS:
            launcher.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(seconds)
    finally:
        for process in (left := psutil.Process().children(recursive=True)):
            with suppress(psutil.Error):
                process.kill()
        launcher.wait()
        psutil.wait_procs(left, _STOP_SECONDS)
