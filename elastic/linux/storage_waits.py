"""Asks the kernel which threads wait for a file system, on whatever mount.

This touches no storage, and none of the files in /proc that need a process's mmap_lock, which a
page fault may hold. A process in `exec` can still block a read, so call it in a thread.

A read over a socket is only recognized by the name of its thread, and no wait is in a sandbox that
hides `wchan` and `syscall`. If Python is on the storage, an uncached page of one of its libraries
can still stop a process. Before Python 3.11.5, so can starting a program from there.
"""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from everstep.elastic.linux.processes import children_of, read_proc, threads_of

READ_AHEAD: Final = "read-ahead"
"""The name of the threads whose waits hold up nobody."""
IN_BUCKET: Final = "object-storage"
"""The name of a thread while it calls the client of a bucket."""
_SLEEPS: Final = re.compile("futex|poll|select|nanosleep|pipe|do_wait$")
"""The kernel functions in which nearly all threads are, so that one read rules them out."""
_OF_STORAGE: Final = re.compile(
    # The page cache, which mapped files go through too.
    r"_*(folio_(wait|lock)|wait_on_page|lock_page|io_schedule|balance_dirty_pages"
    # The lookup of a name that another thread is waiting for.
    r"|d_alloc_parallel|lookup_slow|walk_component|open_last_lookups|path_openat"
    # NFS, Lustre, GPFS, Weka, Ceph and FUSE.
    r"|rpc_wait|nfs|ptlrpc_|ldlm_|obd_|osc_|cl_sync_io|cxi[A-Z]|weka|ceph_"
    r"|fuse_|request_wait_answer)"
)
_BY_DESCRIPTOR: Final = {
    "x86_64": {0, 1, 5, 8, 17, 18, 19, 20, 74, 75, 77, 217, 285, 295, 296, 327, 328},
    "aarch64": {63, 64, 80, 62, 67, 68, 65, 66, 82, 83, 46, 61, 47, 69, 70, 286, 287},
}.get(platform.machine(), set())
"""All forms of read and write, and fstat, lseek, fsync, ftruncate, getdents and fallocate."""
_BY_NAME: Final = {
    "x86_64": {4, 6, 21, 82, 83, 84, 87, 137, 258, 262, 263, 264, 280, 316, 332},
    "aarch64": {34, 35, 38, 43, 48, 79, 88, 276, 291},
}.get(platform.machine(), set())
"""The forms of stat, access, mkdir, rename, unlink and utime. `open` and `close` are missing, as
they may wait for a GPU's driver."""
_OPEN_CLOSE_OR_FAULT: Final = {
    "x86_64": {-1, 2, 3, 257, 437},
    "aarch64": {-1, 56, 57, 437},
}.get(platform.machine(), set())
"""In these calls, `wait_woken` is Lustre 2.15.5 or later. In others, it is a socket or terminal."""
_NO_STORAGE: Final = ("/dev/", "/proc/", "/sys/", "/memfd:")


class FileWait(NamedTuple):
    """A thread that waits for `what`, and has gone to sleep `sleeps` times in its life."""

    thread: int
    what: str
    sleeps: int
    calls: int = 0
    """The number of reads and writes that it has finished."""


def waits_below(pid: int, but: Collection[int] = (), proc: str = "/proc") -> Iterator[FileWait]:
    """Yield the waits of a process and its descendants, without the branches of `but`."""
    folders = threads_of(pid, proc)
    for folder in folders:
        what = _awaited(folder)
        if what and read_proc(f"{folder}/comm").strip() == READ_AHEAD:
            continue
        if what and (
            sleeps := re.search(r"\nvoluntary\w+:\s*(\d+)", read_proc(f"{folder}/status"))
        ):
            calls = sum(map(int, re.findall(r"sysc[rw]: (\d+)", read_proc(f"{folder}/io"))))
            yield FileWait(int(folder.rpartition("/")[2]), what, int(sleeps[1]), calls)
    for child in children_of(pid, folders) if folders else ():
        if child not in but:
            yield from waits_below(child, but, proc)


def _awaited(thread: str) -> str:
    """Return the file that a thread waits for, or else the kind of its wait for storage, or ""."""
    function = read_proc(f"{thread}/wchan")
    if _SLEEPS.search(function):
        is_request = "poll" in function and read_proc(f"{thread}/comm").strip() == IN_BUCKET
        return "object storage" if is_request else ""
    # A thread is `running`, or in the call -1 if it has faulted.
    words = read_proc(f"{thread}/syscall").split()
    call = int(words[0]) if len(words) > 1 else None
    if call in _BY_DESCRIPTOR:
        with suppress(OSError):
            path = os.readlink(f"{thread}/fd/{int(words[1], 16)}")  # noqa: PTH115
            is_file = path.startswith("/") and not path.startswith(_NO_STORAGE)
            return path.encode(errors="replace").decode() if is_file else ""
    is_lustre = function == "wait_woken" and call in _OPEN_CLOSE_OR_FAULT
    if call in _BY_NAME or is_lustre or _OF_STORAGE.match(function):
        return "a page of a mapped file" if call == -1 else "a file system call"
    return ""
