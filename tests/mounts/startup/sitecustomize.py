"""Runs in each Python process of a job on mounts, as does the emulator's file of this name."""

import os
import runpy
import sys
import threading
from pathlib import Path

FOLDER = Path(os.environ["MOUNTS_FOLDER"])


def note_name(*_):
    """The kernel knows only the ids of Python's threads.

    A wrapper would stay on their stacks, where a warm-up takes it for a library that runs on.
    """
    sys.setprofile(None)
    pid, _, tid = Path(os.environ.get("MACHINE_PROC", "/proc"), "thread-self").readlink().parts
    with (FOLDER / "threads.txt").open("a") as file:
        file.write(f"{pid}\t{tid}\t{threading.current_thread().name}\n")


def span_networks(links):
    """NCCL has a fabric of its own, but an abstract socket exists in only one network namespace."""
    links.Links._address = lambda self, rank: f"{FOLDER}/{self.name[:12]}-{rank}"


threading.setprofile(note_name)
runpy.run_path(str(Path(__file__).parents[2] / "emulator/startup/sitecustomize.py"))
if {"MOUNTS_HAVE_NETWORK", "EMULATED_GPUS"} <= os.environ.keys():
    from everstep.trainer.tools.emulator.imports import after_import

    after_import("everstep.trainer.tools.emulator.nccl.links", span_networks)
