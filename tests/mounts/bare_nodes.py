"""Nodes that have only their own mounts, and perhaps a network.

Unlike the hosts of `tests.hosts`, they keep the test's user, files and process IDs.
"""

import subprocess
from contextlib import ExitStack, closing

from everstep.elastic.faults.network import Loopback, PrivateNetwork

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


class BareNodes(ExitStack):
    """With `has_network`, each has an address, and the calling thread joins their switch."""

    def __init__(self, count, *, has_network=False):
        super().__init__()
        self.nodes = range(count)
        self.network = Loopback()
        if has_network:
            self.network = self.enter_context(closing(PrivateNetwork(self.nodes)))
        self._keepers = [self._keep_namespace() for _ in self.nodes]

    def as_root(self, node, cwd="/"):
        mounts = f"--mount={self.mount_namespace(node)}"
        return *self.network.inside(node), "nsenter", mounts, "env", f"--chdir={cwd}"

    def mount_namespace(self, node):
        return f"/proc/{self._keepers[node].pid}/ns/mnt"

    def unplug(self, node):
        self.network.cut(node)

    def plug(self, node):
        self.network.join(node)

    def _keep_namespace(self):
        command = "unshare", "--mount", "sh", "-c", KEEPER
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        keeper = self.enter_context(subprocess.Popen(command, start_new_session=True, **pipes))
        assert keeper.stdout.readline() == b"ready\n"
        return keeper
