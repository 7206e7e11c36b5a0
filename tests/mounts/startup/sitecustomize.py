"""Runs in each Python process of a job on mounts, as does the emulator's file of this name."""

import os
import runpy
import threading
from pathlib import Path

FOLDER = Path(os.environ["MOUNTS_FOLDER"])


def note_name(thread, plain=threading.Thread._bootstrap_inner):
    """The kernel knows only the ids of Python's threads."""
    pid, _, tid = Path(os.environ.get("MACHINE_PROC", "/proc"), "thread-self").readlink().parts
    with (FOLDER / "threads.txt").open("a") as file:
        file.write(f"{pid}\t{tid}\t{thread.name}\n")
    plain(thread)


def span_networks(links):
    """NCCL has a fabric of its own, but an abstract socket exists in only one network namespace."""
    links.Links._address = lambda self, rank: f"{FOLDER}/{self.name[:12]}-{rank}"


threading.Thread._bootstrap_inner = note_name
runpy.run_path(str(Path(__file__).parents[2] / "emulator/startup/sitecustomize.py"))
if {"MOUNTS_HAVE_NETWORK", "EMULATED_GPUS"} <= os.environ.keys():
    from everstep.trainer.emulator.imports import after_import

    after_import("everstep.trainer.emulator.nccl.links", span_networks)
