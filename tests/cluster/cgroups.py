"""The cluster's cgroups. They lie below those of the tests, whose limits therefore still hold."""

import contextlib
import errno
import os
import tempfile
from pathlib import Path

from tests.cluster.waiting import until

ROOT = Path("/sys/fs/cgroup")
CONTROLLERS = "cpu cpuacct cpuset memory devices freezer blkio pids systemd".split()  # noqa: SIM905
SHARES_OF_A_NODE = 3 * 1024
"""Those of three busy processes. By default, the whole cluster would get the share of one."""


def why_unusable():
    """Return why the nodes cannot have their cgroups on this machine, or None."""
    own = _own_cgroups()
    if lacking := [each for each in CONTROLLERS if each not in own]:
        return f"cgroup v1, with a hierarchy of its own for each of {', '.join(lacking)}"
    if not all(os.access(folder, os.W_OK) for folder in map(own.get, CONTROLLERS)):
        return f"to write to {ROOT}"
    return None


@contextlib.contextmanager
def made_cgroups(nodes):
    """Yield a new cgroup of each controller. Their processes must end within the block."""
    own = _own_cgroups()
    with contextlib.ExitStack() as stack:
        made = {}
        for each in CONTROLLERS:
            made[each] = Path(tempfile.mkdtemp(prefix="everstep-cluster-", dir=own[each]))
            stack.callback(until, f"the removal of {made[each]}", _remove, made[each])
        for setting in "cpuset.cpus", "cpuset.mems":
            (made["cpuset"] / setting).write_text((own["cpuset"] / setting).read_text())
        (made["cpu"] / "cpu.shares").write_text(str(nodes * SHARES_OF_A_NODE))
        yield [*made.values()]


def _own_cgroups():
    own = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controller, path = line.split(":", 2)
        controller = controller.removeprefix("name=")
        own[controller] = ROOT / controller / path.lstrip("/")
    return own


def _remove(cgroup):
    try:
        for folder, _, _ in os.walk(cgroup, topdown=False):
            Path(folder).rmdir()
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
    return not cgroup.exists()
