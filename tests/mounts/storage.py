"""Covers the shared folder with a FUSE mount on each node.

The test sees that folder as the file server does, so it never waits. These words say how a mount
behaves:

    nfs        Attributes and missing names are cached for 60 s. As in Linux's client, opening a
               file refreshes it, and opening or changing a directory refreshes its names.
    nolink     Hard links fail, as in gcsfuse and blobfuse.
    s3         So do rename, chmod and reopening a file to change it, as in Mountpoint for S3.
    skew=N     Files get the time of a client whose clock is N seconds ahead, as on Lustre.
    stall      Every call waits, as on a hard mount whose server is away. SIGKILL ends the wait.
    mds        Only calls by name wait, as when a metadata server fails over.
    oss        Only reads and writes wait, as when a data server fails over.
    only=TEXT  Limits those three to paths with TEXT, to begin an outage at a chosen moment.
    quota      Writes fail with EDQUOT.
    inodes     New names fail with EDQUOT.
    stale      Every call fails with ESTALE.
    trace      Every call is recorded. One that has to wait always is.

Locks hold only within a mount, as with Lustre's localflock. Writes are not cached, so `close`
never waits.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from everstep.elastic.linux.threads import Threads
from tests.e2e.torchrun.jobs import SECONDS, until
from tests.hosts.hosts import MACHINE_PROC
from tests.mounts.bare_nodes import BareNodes
from tests.mounts.record import Record

HERE = Path(__file__).parent


def can_mount():
    probe = "pkg-config --atleast-version 3.12 fuse3 && test -w /dev/fuse && unshare -mn ip link"
    return not subprocess.run(probe, shell=True, capture_output=True).returncode


def require_mounts():
    if not can_mount():
        give_up = pytest.fail if os.environ.get("CI") and os.geteuid() == 0 else pytest.skip
        give_up("needs root, /dev/fuse and make system-tools")


def build_client(folder):
    """Compile client_fs.c into `folder`, and return the program."""
    build = 'gcc -O1 -Wall -o client_fs "$0" $(pkg-config --cflags --libs fuse3)'
    subprocess.run(["sh", "-c", build, HERE / "client_fs.c"], cwd=folder, check=True)
    return folder / "client_fs"


def next_line(process):
    """The next line of a process's output. A test must not hang together with the storage."""
    return Threads().submit(process.stdout.readline).result(SECONDS)


class SharedStorage(ExitStack):
    """Mounts `shared` on `count` nodes, and keeps its own files in the new folder `local`.

    `kind` has the words that always hold. The nodes are the `hosts`, or else `BareNodes`.
    """

    def __init__(self, shared, local, count, *, kind="nfs", hosts=None, has_network=False):
        super().__init__()
        require_mounts()
        self.shared = shared
        self.nodes = range(count)
        self._local = local
        self._kind = kind
        self._has_bare_network = has_network
        self._proc = MACHINE_PROC if hosts else "/proc"
        self._record = Record(local, self.nodes)
        shared.mkdir(parents=True, exist_ok=True)
        local.mkdir()
        self._program = build_client(local)
        self.heal()
        try:
            self._hosts = hosts or self.enter_context(BareNodes(count, has_network=has_network))
            for node in self.nodes:
                self._mount(node, shared)
        except BaseException:
            self.close()
            raise

    @property
    def network(self):
        """The addresses of bare nodes."""
        return self._hosts.network

    def inside(self, node, cwd="/"):
        """The words before a command that runs on this node, as root."""
        return self._hosts.as_root(node, cwd)

    def variables(self, environment):
        """What to add to a job's `environment`, so that the record names its threads."""
        path = filter(None, [str(HERE / "startup"), environment.get("PYTHONPATH")])
        added = {"PYTHONPATH": os.pathsep.join(path), "MOUNTS_FOLDER": str(self._local)}
        if self._has_bare_network:
            added["MOUNTS_HAVE_NETWORK"] = "1"
        return added

    def python(self, node, code):
        """Start Python on a node, in the shared folder, with pipes for its input and output."""
        command = *self.inside(node, self.shared), sys.executable, "-u", "-c", code
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        environment = os.environ | self.variables(os.environ)
        process = self.enter_context(subprocess.Popen(command, env=environment, **pipes))
        self.callback(process.kill)
        self.callback(self.heal)
        return process

    def add_programs(self, folders):
        """Put these folders on the storage too. Their open files never wait.

        A job starts much sooner if this comes after its imports.
        """
        for node in self.nodes:
            for folder in folders:
                self._mount(node, folder, "programs")

    def set(self, words, *nodes):
        """Change how the storage behaves on these nodes, or on all."""
        for node in nodes or self.nodes:
            link = self._local / f"words{node}.new"
            link.symlink_to(f" {self._kind} {words} ")
            link.replace(link.with_suffix(""))

    def heal(self, *nodes):
        self.set("", *nodes)

    def cut_off(self, node):
        """Pull the cable that carries both a node's storage and its TCP."""
        self.set("stall", node)
        self._hosts.unplug(node)

    def reconnect(self, node):
        self._hosts.plug(node)
        self.heal(node)

    def calls(self, *nodes, since=0.0):
        """The recorded calls of these nodes or of all, `since` a `time.monotonic()`."""
        nodes = nodes or self.nodes
        return [call for call in self._record.read() if call.at >= since and call.node in nodes]

    def waits(self, *nodes, since=0.0):
        return [call for call in self.calls(*nodes, since=since) if call.has_waited]

    def _mount(self, node, folder, *options):
        namespace = self._hosts.mount_namespace(node)
        # Outside a host's other namespaces, it records the test's process IDs and times.
        inside = "nsenter", f"--mount={namespace}", "setpriv", "--pdeathsig=KILL"
        command = self._program, folder, self._local / f"words{node}", *options
        environment = {"PATH": os.environ["PATH"], "MACHINE_PROC": self._proc}
        with (self._local / f"calls{node}.txt").open("a") as record:
            daemon = subprocess.Popen([*inside, *command], stdout=record, env=environment)
        self.enter_context(daemon)
        self.callback(daemon.kill)
        mounts = Path(namespace).parents[1] / "mounts"
        until(lambda: f" {folder} fuse" in mounts.read_text() or daemon.poll() is not None)
        assert daemon.poll() is None, f"{folder} could not be mounted"
