"""Runs each check in a process of its own, several at a time, and collects their rows."""

from __future__ import annotations

import multiprocessing
import os
import re
import time
import traceback
from collections import deque
from collections.abc import Iterator, Mapping
from multiprocessing.connection import Connection, wait
from typing import Final

import psutil

from everstep.elastic.run_files.output import STDERR, STDOUT
from everstep.trainer.tools.emulator.sharing import shared_gpus
from everstep.trainer.tools.selftest.commands import progress
from everstep.trainer.tools.selftest.gpu_check import launchers, remedies, scheduling
from everstep.trainer.tools.selftest.gpu_check.results import Results, row_of_error
from everstep.trainer.tools.selftest.gpu_check.scheduling import Slot
from everstep.trainer.tools.selftest.gpu_check.session import Check, Machine, Row, Session, needs
from everstep.trainer.tools.selftest.offspring import no_offspring

QUIET_SECONDS: Final = 30.0
"""After so long without news, a progress line names the checks that are running."""
LOG: Final = "check.log"


def run_checks(
    checks: Mapping[str, Check], machine: Machine, results: Results, deadline: float
) -> Iterator[str]:
    """Run the checks, and yield each one's name as it ends. The caller must kill what is left."""
    waiting = deque(scheduling.slots_of(checks, machine))
    cores = len(os.sched_getaffinity(0))
    room = scheduling.room_for_ranks(cores, psutil.virtual_memory().available, machine.free_bytes)
    running: dict[Connection, tuple[Slot, multiprocessing.process.BaseProcess]] = {}
    first_gpu = 0
    while waiting or running:
        while waiting and scheduling.may_begin(
            waiting[0], [it for it, _ in running.values()], room
        ):
            slot = waiting.popleft()
            folder = results.folder / re.sub(r"\W+", "-", slot.name)
            session = Session(machine, folder, deadline, slot.gpus, slot.is_alone)
            progress(f"Check {len(checks) - len(waiting)} of {len(checks)} begins: {slot.name}")
            results.begin(slot.name, folder)
            rows, sender = multiprocessing.Pipe(duplex=False)
            given = checks[slot.name], session, 0 if slot.is_alone else first_gpu, sender
            process = multiprocessing.get_context("fork").Process(target=_run, args=given)
            process.start()
            sender.close()
            running[rows] = slot, process
            first_gpu += slot.gpus
        if not (ready := wait(list(running), QUIET_SECONDS)):
            progress(f"Still running: {'; '.join(it.name for it, _ in running.values())}")
        for rows in [it for it in running if it in ready]:
            slot, running_process = running[rows]
            try:
                results.add(slot.name, rows.recv())
            except EOFError:
                running_process.join()
                del running[rows]
                results.end(slot.name, running_process.exitcode or 0)
                yield slot.name


def _run(check: Check, session: Session, first_gpu: int, rows: Connection) -> None:
    session.folder.mkdir()
    with (session.folder / LOG).open("w") as log:
        for descriptor in STDOUT, STDERR:
            os.dup2(log.fileno(), descriptor)
    cards = len(session.machine.cards)
    if not session.machine.is_emulated:
        _rotate_gpus(cards, first_gpu % cards)
    began = time.monotonic()
    try:
        with no_offspring(), shared_gpus(session.gpus, cards):
            for row in _rows_of(check, session):
                rows.send(row)
    except Exception as error:
        traceback.print_exc()
        rows.send(row_of_error(error))
    progress(f"The check took {time.monotonic() - began:.0f} s.")


def _rows_of(check: Check, session: Session) -> Iterator[Row]:
    if check.needs_megatron and not launchers.has_megatron_training():
        yield needs(launchers.NEEDED, remedies.MEGATRON)
    elif not scheduling.can_run(session.gpus, session.machine):
        yield needs(f"{session.gpus} GPUs", remedies.MORE_GPUS)
    else:
        yield from check.run(session)


def _rotate_gpus(cards: int, first: int) -> None:
    """Have this check's jobs begin at another GPU than their neighbors'."""
    if first:
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(cards))))
        names = visible.split(",")[:cards]
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(names[first:] + names[:first])
