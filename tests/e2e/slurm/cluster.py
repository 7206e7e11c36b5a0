"""A real Slurm on this machine. It takes root and `make system-tools`."""

import os
import re
import shutil
import socket
import subprocess
import uuid
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path

import psutil
import pytest

from everstep.elastic.faults.network import Loopback
from tests.e2e.torchrun.jobs import until
from tests.integration.store.servers import free_ports
from tests.support.launcher import TOKEN, carriers

SETTINGS = """
ClusterName=test
SlurmctldHost={controller}
SlurmctldPort={port}
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
JobCompType=jobcomp/filetxt
JobCompLoc={folder}/completed.txt
{tracking}
SelectType=select/cons_tres
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
SlurmdTimeout={timeout}
ReturnToService=2
EnforcePartLimits=ALL
KillWait=90
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
GresTypes=gpu
NodeName={nodes} CPUs=2 {gres}
PartitionName=main Nodes=ALL Default=YES
PartitionName=urgent Nodes=ALL PriorityTier=2
"""
WITHOUT_CGROUPS = "ProctrackType=proctrack/linuxproc\nSelectTypeParameters=CR_CPU"


class Slurm:
    def __init__(self, folder, storage):
        self.storage = storage
        self.folder, self.token, self.daemons = folder, uuid.uuid4().hex, {}
        outer = {name: value for name, value in os.environ.items() if "SLURM" not in name}
        self.environment = outer | {"SLURM_CONF": str(folder / "slurm.conf"), TOKEN: self.token}

    def __call__(self, *command, **options):
        options = {"cwd": self.folder, "env": self.environment, "text": True} | options
        done = subprocess.run(command, capture_output=True, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def start(self, name, *command):
        with (self.folder / f"{name}.log").open("a") as log:
            self.daemons[name] = subprocess.Popen(
                command, env=self.environment, stdout=log, stderr=log, cwd=self.folder
            )

    def start_controller(self, *inside):
        """Start munged and slurmctld, after the words `inside`."""
        (self.folder / "munge.key-file").write_bytes(os.urandom(256))
        names = "socket", "key-file", "pid-file", "seed-file"
        files = (f"--{name}={self.folder}/munge.{name}" for name in names)
        self.start("munged", *inside, "munged", "-Ff", *files)
        until((self.folder / "munge.socket").exists)
        self.start("slurmctld", *inside, "slurmctld", "-Dc")
        until(self.answers, (self.folder / "slurmctld.log").read_text)

    def answers(self):
        """Whether slurmctld serves requests. While it starts, it may reset a connection."""
        with suppress(AssertionError):
            return bool(self("sinfo"))
        return False

    def boot(self, *nodes):
        for node in nodes:
            self.start(f"n{node}", *self.before_slurmd(node), "slurmd", "-D", "-N", f"n{node}")
        until(lambda: all(self.state(node) in ("idle", "allocated") for node in nodes))

    def before_slurmd(self, node):
        if not self.storage:
            return ()
        # As on any cluster, a node's own name has an address.
        hosts = self.folder / f"n{node}.hosts"
        hosts.write_text(
            f"{self.storage.network.address(node)} n{node}\n{Path('/etc/hosts').read_text()}"
        )
        setup = f'hostname n{node} && mount --bind "$0" /etc/hosts && exec "$@"'
        named = "unshare", "--uts", "--mount", "--propagation=slave", "sh", "-c", setup, str(hosts)
        return *self.storage.inside(node, self.folder), *named

    def state(self, node):
        return self("sinfo", "-h", "-n", f"n{node}", "-o", "%T")

    def job(self, number):
        return dict(re.findall(r"(\S+?)=(\S*)", self("scontrol", "show", "job", number)))

    def shorten_hold(self, number):
        """Spare a pending job Slurm's two minutes, where it could not do so itself."""
        with suppress(ValueError):  # The time is Unknown.
            fields = self.job(number)
            requeued_at = datetime.fromisoformat(fields["SubmitTime"])
            eligible_at = datetime.fromisoformat(fields["EligibleTime"])
            if (eligible_at - requeued_at).total_seconds() > 30:
                self("scontrol", "update", f"JobId={number}", "StartTime=now+5")

    def tasks(self, *nodes, having="SLURMD_NODENAME"):
        """The processes of jobs on these nodes, of those `having` an environment variable."""
        found, names = [], [f"n{node}" for node in nodes]
        for pid in carriers(self.token):
            with suppress(psutil.Error):
                process = psutil.Process(pid)
                environment = process.environ()
                if environment.get("SLURMD_NODENAME") in names and having in environment:
                    found.append(process)
        return found

    def ancestors(self, name, *nodes):
        """The processes of this name above those of jobs on these nodes."""
        found = set()
        for task in self.tasks(*nodes):
            with suppress(psutil.NoSuchProcess):
                found |= {each for each in task.parents() if each.name() == name}
        return found

    def reset_connection(self, node):
        """Reset the TCP connection that carries the output of a node's task to the job's srun."""
        # srun is the parent of a process of the same name, which cleans up after it.
        (srun,) = self.ancestors("srun", 0, 1, 2)
        of_srun = {(each.raddr, each.laddr) for each in srun.net_connections("tcp")}
        daemons = self.ancestors("slurmstepd", node)

        def connections():
            found = (each for daemon in daemons for each in daemon.net_connections("tcp"))
            return {(each.laddr, each.raddr) for each in found} & of_srun

        ((source, target),) = connections()
        self(
            "ss", "--kill", "--tcp", "src", "{}:{}".format(*source), "dst", "{}:{}".format(*target)
        )
        with suppress(psutil.NoSuchProcess):
            assert not connections(), "ss --kill needs a kernel with CONFIG_INET_DIAG_DESTROY"

    def lose(self, node):
        """As a loss of power does: nothing there has a last word."""
        daemon = self.daemons.pop(f"n{node}")
        daemon.kill()
        daemon.wait()
        # A task may start another while they are being listed.
        while tasks := self.tasks(node):
            kill([*self.ancestors("slurmstepd", node), *tasks])


def kill(processes):
    """Children first: the kernel wakes a stopped orphan with SIGHUP, and srun would end its job."""
    depths = {}
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            depths[process] = len(process.parents())
    processes = sorted(depths, key=depths.get, reverse=True)
    for act in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                act(process)


def can_start():
    return os.geteuid() == 0 and shutil.which("slurmctld") is not None


def require_slurm():
    if not can_start():
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up("needs root and make system-tools")


def configure(folder, has_gpus, *, tracking=WITHOUT_CGROUPS, timeout=10, **fields):
    """Write Slurm's configuration, with the other `fields` of SETTINGS."""
    gres = "Gres=gpu:1" if has_gpus else ""
    (folder / "slurm.conf").write_text(
        SETTINGS.format(folder=folder, gres=gres, tracking=tracking, timeout=timeout, **fields)
    )
    # Slurm sets CUDA_VISIBLE_DEVICES only for GPUs that have a device file.
    (folder / "gpu0").symlink_to(os.devnull)
    (folder / "gres.conf").write_text(
        f"Name=gpu File={folder}/gpu0 Flags=nvidia_gpu_env\n" if has_gpus else ""
    )
    if subprocess.check_output(["slurmd", "-V"], text=True).split()[1] >= "24.05":
        (folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")


@contextmanager
def local_slurm(folder, node_count, has_gpus, storage=None):
    network = storage.network if storage else Loopback()
    port, *ports = map(str, free_ports(1 + node_count))
    host = socket.gethostname().partition(".")[0]
    addresses = ",".join(map(network.address, range(node_count)))
    # slurmctld finds srun by its host's name, to tell it of a lost node.
    names = f"n[0-{node_count - 1}]" if storage else host
    places = f"NodeHostname={names} NodeAddr={addresses} Port=[{','.join(ports)}]"
    nodes = f"n[0-{node_count - 1}] {places} RealMemory=1000"
    configure(folder, has_gpus, controller=f"{host}({network.host})", port=port, nodes=nodes)
    slurm = Slurm(folder, storage)
    try:
        slurm.start_controller()
        slurm.boot(*range(node_count))
        yield slurm
    finally:
        if storage:
            storage.heal()
        for node in (node for node in range(node_count) if f"n{node}" in slurm.daemons):
            slurm.lose(node)
        for daemon in slurm.daemons.values():
            kill([*psutil.Process(daemon.pid).children(), psutil.Process(daemon.pid)])
            daemon.wait()
