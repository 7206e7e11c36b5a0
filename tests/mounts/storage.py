"""Gives each node a mount namespace, in which a FUSE mount covers the shared folder.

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
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from everstep.elastic.faults.network import Loopback, PrivateNetwork
from everstep.elastic.linux.threads import Threads
from tests.e2e.torchrun.jobs import SECONDS, until
from tests.mounts.record import Record

HERE = Path(__file__).parent
KEEPER = """
echo ready
read nothing
found=yes
while [ "$found" ]; do
    found=
    for each in /proc/[0-9]*; do
        [ $each != /proc/$$ ] && [ $each/ns/mnt -ef /proc/$$/ns/mnt ] || continue
        kill -KILL ${each#/proc/} 2> /dev/null && found=yes
    done
done
"""
"""Holds a node's new namespace. When its input closes, even because the test was killed, it kills
what the test has started there, and the kernel removes the mounts."""


def require_mounts():
    probe = "pkg-config --atleast-version 3.12 fuse3 && test -w /dev/fuse && unshare -mn ip link"
    if subprocess.run(probe, shell=True, capture_output=True).returncode:
        give_up = pytest.fail if os.environ.get("CI") and os.geteuid() == 0 else pytest.skip
        give_up("needs root, /dev/fuse and make system-tools")


def next_line(process):
    """The next line of a process's output. A test must not hang together with the storage."""
    return Threads().submit(process.stdout.readline).result(SECONDS)


class SharedStorage(ExitStack):
    """Mounts `shared` on `count` nodes, and keeps its own files in the new folder `local`.

    `kind` has the words that always hold. With `has_network`, each node has an address of its own
    and can be cut off, and the calling thread joins their switch.
    """

    def __init__(self, shared, local, count, *, kind="nfs", has_network=False):
        super().__init__()
        require_mounts()
        self.shared = shared
        self.nodes = range(count)
        self.network = Loopback()
        self._local = local
        self._kind = kind
        self._keepers = {}
        self._daemons = self.enter_context(ExitStack())
        self._record = Record(local, self.nodes)
        shared.mkdir(parents=True, exist_ok=True)
        local.mkdir()
        build = 'gcc -O1 -Wall -o client_fs "$0" $(pkg-config --cflags --libs fuse3)'
        subprocess.run(["sh", "-c", build, HERE / "client_fs.c"], cwd=local, check=True)
        self.heal()
        try:
            if has_network:
                self.network = self.enter_context(closing(PrivateNetwork(self.nodes)))
            for node in self.nodes:
                self._boot(node)
        except BaseException:
            self.close()
            raise

    def inside(self, node, cwd="/"):
        """The words before a command that runs on this node."""
        mounts = f"--mount=/proc/{self._keepers[node].pid}/ns/mnt"
        return *self.network.inside(node), "nsenter", mounts, "env", f"--chdir={cwd}"

    def variables(self, environment):
        """What to add to a job's `environment`, so that the record names its threads."""
        path = filter(None, [str(HERE / "startup"), environment.get("PYTHONPATH")])
        added = {"PYTHONPATH": os.pathsep.join(path), "MOUNTS_FOLDER": str(self._local)}
        if isinstance(self.network, PrivateNetwork):
            added |= {"GLOO_SOCKET_IFNAME": "wire", "MOUNTS_HAVE_NETWORK": "1"}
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
        self.network.cut(node)

    def reconnect(self, node):
        self.network.join(node)
        self.heal(node)

    def calls(self, *nodes, since=0.0):
        """The recorded calls of these nodes or of all, `since` a `time.monotonic()`."""
        nodes = nodes or self.nodes
        return [call for call in self._record.read() if call.at >= since and call.node in nodes]

    def waits(self, *nodes, since=0.0):
        return [call for call in self.calls(*nodes, since=since) if call.has_waited]

    def _boot(self, node):
        command = "unshare", "--mount", "sh", "-c", KEEPER
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        keeper = subprocess.Popen(command, start_new_session=True, **pipes)
        self._keepers[node] = self.enter_context(keeper)
        assert keeper.stdout.readline() == b"ready\n"
        self._mount(node, self.shared)

    def _mount(self, node, folder, *options):
        command = self._local / "client_fs", folder, self._local / f"words{node}", *options
        with (self._local / f"calls{node}.txt").open("a") as record:
            daemon = subprocess.Popen([*self.inside(node), *command], stdout=record)
        self._daemons.enter_context(daemon)
        mounts = Path(f"/proc/{self._keepers[node].pid}/mounts")
        until(lambda: f" {folder} fuse" in mounts.read_text() or daemon.poll() is not None)
        assert daemon.poll() is None, f"{folder} could not be mounted"
