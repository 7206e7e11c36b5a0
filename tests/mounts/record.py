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


class Record:
    """Follows the files that the mounts of `nodes` and sitecustomize.py write in `folder`."""

    def __init__(self, folder, nodes):
        self._folder = folder
        self._nodes = nodes
        self._offsets = Counter()
        self._names = {}
        self._calls = []

    def read(self):
        # A thread notes its name before its first call, so the names are read last.
        lines = [(node, *line) for node in self._nodes for line in self._news(f"calls{node}.txt")]
        self._names |= {(pid, tid): name for pid, tid, name in self._news("threads.txt")}
        for node, at, waits, pid, tid, process, name, path in lines:
            thread = self._names.get((pid, tid), "main" if pid == tid else "native")
            caller = int(pid), int(tid), process, thread
            self._calls.append(Call(node, float(at), waits == "1", *caller, name, path))
        return self._calls

    def _news(self, name):
        with (self._folder / name).open("a+b") as file:
            file.seek(self._offsets[name])
            lines = file.read().split(b"\n")[:-1]
        self._offsets[name] += sum(len(line) + 1 for line in lines)
        return [line.decode().split("\t") for line in lines]


def describe(calls):
    """A line for each kind of call, for the message of an assertion."""
    counts = Counter(
        f"node {it.node}, {it.process} {it.pid}, thread {it.thread}: {it.name} {it.path}"
        for it in calls
    )
    return "\n".join(f"{count} x {line}" for line, count in sorted(counts.items()))
