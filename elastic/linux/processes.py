"""What Linux says about processes: their threads and children, and whether they have ended."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress

import psutil


def has_ended(folder: str) -> bool:
    """Return whether the process or thread with this folder in /proc is gone, or is a zombie."""
    return stat_of(folder)[:1] in ([], ["Z"], ["X"])


def stat_of(folder: str) -> list[str]:
    """Return the fields of a `stat` file from the state on, or none if its thread is gone."""
    return read_proc(f"{folder}/stat").rpartition(")")[2].split()


def family_of(pid: int) -> Iterator[tuple[int, list[str]]]:
    """Yield a process and its descendants, nearest first, each with the folders of its threads."""
    pending = [pid]
    for process in pending:
        if threads := threads_of(process):
            pending += children_of(process, threads)
            yield process, threads


def threads_of(pid: int, proc: str = "/proc") -> list[str]:
    """Return the folders of a process's threads, or none if it is gone."""
    with suppress(OSError):
        return [f"{proc}/{pid}/task/{it}" for it in os.listdir(f"{proc}/{pid}/task")]  # noqa: PTH208
    return []


def children_of(pid: int, threads: list[str]) -> list[int]:
    """Return the children of a process whose `threads` have these folders in /proc."""
    if os.access("/proc/thread-self/children", os.R_OK):
        return [int(child) for it in threads for child in read_proc(f"{it}/children").split()]
    try:
        return [child.pid for child in psutil.Process(pid).children()]
    except psutil.Error:
        return []


def read_proc(path: str) -> str:
    """Return a file of /proc, or "" if its thread has ended or a sandbox hides it."""
    try:
        file = os.open(path, os.O_RDONLY)
        try:
            return os.read(file, 8192).decode(errors="replace")
        finally:
            os.close(file)
    except OSError:
        return ""
