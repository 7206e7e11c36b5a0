"""Reads which thread has called a node's mount, or waited for it."""

from collections import Counter
from dataclasses import dataclass


@dataclass(frozen=True)
class Call:
    node: int
    at: float
    has_waited: bool
    pid: int
    tid: int
    process: str
    """The kernel's name of the caller, such as `etcd`."""
    thread: str
    """Python's name of the thread. It is `main` for any first thread, and otherwise `native`."""
    name: str
    """Such as `open`, `create`, `stat` or `write`."""
    path: str


def read_calls(folder, node):
    lines = _fields(folder / f"calls{node}.txt")
    names = {(pid, tid): name for pid, tid, name in _fields(folder / "threads.txt")}
    for at, waits, pid, tid, process, name, path in lines:
        thread = names.get((pid, tid), "main" if pid == tid else "native")
        yield Call(node, float(at), waits == "1", int(pid), int(tid), process, thread, name, path)


def describe(calls):
    """A line for each kind of call, for the message of an assertion."""
    counts = Counter(
        f"node {it.node}, {it.process} {it.pid}, thread {it.thread}: {it.name} {it.path}"
        for it in calls
    )
    return "\n".join(f"{count} x {line}" for line, count in sorted(counts.items()))


def _fields(path):
    *whole, _ = (path.read_text() if path.exists() else "").split("\n")
    return [line.split("\t") for line in whole]
