"""A real Slurm with a slurmd on each of the tests' hosts, and an ordinary user who submits jobs.

Where the machine has cgroup v1, Slurm tracks and limits its jobs with it. Each host then sees only
a cgroup of its own, below that of the test.
"""

import uuid
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.e2e.slurm.cluster import WITHOUT_CGROUPS, Slurm, configure
from tests.e2e.torchrun.jobs import until

NODE_MEGABYTES = 4000
SLURMD_PORT = 6818
CGROUPS = Path("/sys/fs/cgroup")
CONTROLLERS = "memory", "freezer"
WITH_CGROUPS = (
    "ProctrackType=proctrack/cgroup\nTaskPlugin=task/cgroup\nSelectTypeParameters=CR_CPU_Memory"
)
CGROUP_SETTINGS = "CgroupPlugin=cgroup/v1\nConstrainRAMSpace=yes\nConstrainSwapSpace=yes\n"
ENTER_CGROUPS = f"""
mkdir /run/cgroup
mount -t tmpfs -o mode=755 none /run/cgroup
for controller in {" ".join(CONTROLLERS)}; do
    mkdir -p "$1" /run/cgroup/$controller
    echo $$ > "$1/cgroup.procs"
    mount --bind "$1" /run/cgroup/$controller
    shift
done
mount --move /run/cgroup {CGROUPS}
exec unshare --cgroup "$@"
"""
"""Takes a cgroup for each controller, and a command that is to see these as the roots."""


class SlurmOnHosts(Slurm):
    """The last of the `hosts` runs slurmctld, and is the login node."""

    def __init__(self, folder, hosts, cgroups):
        super().__init__(folder, storage=None)
        self.hosts = hosts
        self.cgroups = cgroups
        *self.nodes, self.login = hosts.nodes

    def __call__(self, *command, **options):
        """Run a command as the administrator."""
        return super().__call__(*self.hosts.as_root(self.login), *command, **options)

    def as_user(self, cwd, *command, **options):
        return super().__call__(*self.hosts.as_user(self.login, cwd), *command, **options)

    def before_slurmd(self, node):
        own = [folder / f"n{node}" for folder in self.cgroups.values()]
        entering = ("sh", "-ec", ENTER_CGROUPS, "-", *own) if own else ()
        return *self.hosts.as_root(node), *entering

    def reboot(self, node):
        self.hosts.power_off(node)
        self.daemons.pop(f"n{node}").wait()
        self.hosts.boot(node)
        self.boot(node)

    def set_down(self, node):
        self("scontrol", "update", f"NodeName=n{node}", "State=DOWN", "Reason=Not responding")

    def keep_from_slurmd(self, node):
        """Keep Slurm from a host that the job can reach, as between two of its looks at it."""
        self.hosts.firewall(node, "eth0", f"1-{SLURMD_PORT - 1},{SLURMD_PORT + 1}-65535")


@contextmanager
def slurm_on_hosts(folder, hosts, timeout):
    """`folder` must be among the hosts' programs. A node is DOWN after `timeout` silent seconds."""
    with ExitStack() as held:
        slurm = SlurmOnHosts(folder, hosts, held.enter_context(_new_cgroups()))
        configure(
            folder,
            has_gpus=True,
            tracking=WITH_CGROUPS if slurm.cgroups else WITHOUT_CGROUPS,
            timeout=timeout,
            controller=f"n{slurm.login}",
            port=SLURMD_PORT - 1,
            nodes=f"n[0-{slurm.nodes[-1]}] Port={SLURMD_PORT} RealMemory={NODE_MEGABYTES}",
        )
        if slurm.cgroups:
            (folder / "cgroup.conf").write_text(CGROUP_SETTINGS)
        try:
            slurm.start_controller(*hosts.as_root(slurm.login))
            slurm.boot(*slurm.nodes)
            yield slurm
        finally:
            # Only empty cgroups can be removed.
            hosts.close()
            for daemon in slurm.daemons.values():
                daemon.wait()


@contextmanager
def _new_cgroups():
    """Yield a new cgroup for each controller, or none at all on a machine with only cgroup v2."""
    rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    own = {name: CGROUPS / name / path.lstrip("/") for _, name, path in rows}
    has_v1 = all(name in own and own[name].is_dir() for name in CONTROLLERS)
    new = {name: own[name] / f"slurm-test-{uuid.uuid4().hex}" for name in CONTROLLERS if has_v1}
    with ExitStack() as made:
        for folder in new.values():
            folder.mkdir()
            made.callback(until, lambda folder=folder: _remove_cgroup(folder))
        yield new


def _remove_cgroup(folder):
    with suppress(OSError):
        for each in sorted(folder.glob("**/"), reverse=True):
            each.rmdir()
    return not folder.exists()
