"""Checks what the diagnosis of hangs assumes about NCCL, which no emulator can confirm."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import ConnectionLostEntry, HangEntry, StalledEntry
from everstep.elastic.protocol.journal.recovery import RanksKeptEntry
from everstep.elastic.run_files.lines import read_journal
from everstep.health.hangs import Cause
from everstep.trainer.tools.selftest.gpu_check import launchers
from everstep.trainer.tools.selftest.gpu_check.in_place import SHORT_WAITS
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, promise

OVER_SOCKETS = {"NCCL_P2P_DISABLE": "1", "NCCL_SHM_DISABLE": "1", "NCCL_NET": "Socket"}
"""Only a network tells NCCL that a connection has broken."""
NCCL_ERRORS = ("NCCL reported", "remote process exited", "NCCL operation failed")
"""What everstep's poll, the next launch and a wait in nccl2 say. Any of them may come first."""


def hung_kernel(session: Session) -> Iterator[Row]:
    """Launch a kernel that runs for two minutes on one of two tensor-parallel GPUs."""
    hangs = [it for it in _train(session, "kernel", {}) if isinstance(it, HangEntry)]
    named = [device for it in hangs if it.cause == Cause.KERNEL for device in it.devices]
    yield promise("only the hung GPU is named", named == ["node0/1"], ", ".join(named))
    is_recorded = any("has not finished collective" in it.reason for it in hangs)
    yield promise("the flight recorder shows the collective", is_recorded)


def nccl_error(session: Session) -> Iterator[Row]:
    """Close one rank's connections, while its peer waits in a collective."""
    journal = _train(session, "connection", OVER_SOCKETS)
    first = next((it.detail for it in journal if isinstance(it, ConnectionLostEntry)), "")
    is_seen = any(sign in first for sign in NCCL_ERRORS)
    yield promise("the error is seen before any timeout", is_seen, first.partition("\n")[0])


def timeout(session: Session) -> Iterator[Row]:
    """Deadlock the second step, which has no learned deadline, and keep one host from leaving."""
    flags = "--kill-in 2 --distributed-timeout-minutes 1"
    journal = _train(session, "timeout", {}, flags)
    reason = next((it.reason for it in journal if isinstance(it, StalledEntry)), "")
    yield promise("torch's watchdog reports the timeout", "timeout of its process group" in reason)
    named = [device for it in journal if isinstance(it, HangEntry) for device in it.devices]
    was_replaced = any(isinstance(it, RanksKeptEntry) and it.kept_ranks == 1 for it in journal)
    yield promise(
        "a GPU that has drained is not blamed", was_replaced and not named, ", ".join(named)
    )


def _train(
    session: Session, failure: str, environment: dict[str, str], flags: str = "--kill-in 6"
) -> list[JournalEntry]:
    folder = session.folder / f"hang-{failure}"
    launcher = launchers.everstep(settings=[*SHORT_WAITS, "health.progress_floor_seconds=15"])
    launcher = replace(launcher, environment=environment)
    flags = f"--tensor-model-parallel-size 2 --train-iters 10 --failure {failure} {flags}"
    launchers.run(launcher, folder, 2, launchers.TINY, flags, limit_seconds=session.limit_for(2))
    return [*read_journal(folder / "run")]
