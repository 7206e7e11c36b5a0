"""Boots hosts, wires them to a switch, and pulls their plugs."""

import compileall
import os
import shlex
import subprocess
import sys
import tempfile
import uuid
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path

import psutil
import pytest

from everstep.elastic.faults.network import CLONE_NEWNET, THIS_NAMESPACE
from everstep.elastic.linux.system_calls import call

USER_ID = 61001
NETWORKS = {"eth0": "10.1.0", "ib0": "10.2.0"}
"""The names of the hosts resolve to the first."""
DEAD_PROXY = "http://127.0.0.1:3128/"
MACHINE_PROC = "/run/machine/proc"
"""The test's own /proc. Its `self` tells a process on a host under which ID the test sees it."""
VARIABLES = {
    "MACHINE_PROC": MACHINE_PROC,
    "HOME": "/tmp/home",
    "http_proxy": DEAD_PROXY,
    "https_proxy": DEAD_PROXY,
    "no_proxy": "localhost,127.0.0.0/8,*.site.example",
}
"""What the site's profile exports for a user."""
ROOTS_VARIABLES = "USER", "LOGNAME", "TMPDIR", "XDG_CACHE_HOME", "HTTPS_PROXY", "NO_PROXY"
PROGRAMS = Path(__file__).parents[2], Path(sys.prefix), Path(sys.base_prefix)
NAMESPACES = "--net", "--uts", "--mount", "--ipc", "--pid", "--time"
CLONE_NEWNS = 0x20000
PR_SET_DUMPABLE = 4
DAY = 24 * 3600
INIT = """
set -e
hostname "$NAME"
ip link set lo up
# The folders that stay visible are set aside, before anything covers them.
mkdir "$DISK/run"
mount -t tmpfs -o mode=755 none "$DISK/run"
cd "$DISK/run"
mkdir -p machine/proc machine/cgroup
mount --rbind /proc machine/proc
mount --rbind /sys/fs/cgroup machine/cgroup
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount --move machine/cgroup /sys/fs/cgroup
for file in hosts passwd group nsswitch.conf; do mount --bind "../$file" "/etc/$file"; done
mount --bind ../boot_id /proc/sys/kernel/random/boot_id
{set_aside}
mount --rbind . /run
cd /
mount -t tmpfs none /dev/shm
mount -t tmpfs none /tmp
install -d -o {user} -g {user} /tmp/home
{put_back}
echo ready
# As process 1, this reaps orphans. The host ends when its input closes, as when the test is killed.
exec env --ignore-signal=CHLD cat
"""


def can_boot():
    probe = "unshare", *NAMESPACES, "--fork", "sh", "-c", "ip link add switch type bridge && nft -v"
    return subprocess.run(probe, capture_output=True).returncode == 0


def require_hosts():
    if not can_boot():
        give_up = pytest.fail if os.environ.get("CI") and os.geteuid() == 0 else pytest.skip
        give_up("needs root, Linux 5.6 and make system-tools")


@cache
def compile_checkout():
    """The user cannot write bytecode there, so each of a job's processes would compile it anew."""
    for package in "elastic", "health", "ntp", "trainer", "tests/emulator":
        compileall.compile_dir(PROGRAMS[0] / package, quiet=2)


class Hosts(ExitStack):
    """`count` hosts, named n0, n1 and so on. The user may write to the `shared` folders on all.

    They see the machine's files too, apart from /tmp, /run and what only root may enter. This
    checkout, this Python and the `programs` are visible wherever they lie.
    """

    def __init__(self, count, *shared, programs=()):
        super().__init__()
        require_hosts()
        compile_checkout()
        self.nodes = range(count)
        self._visible = [folder.resolve() for folder in (*PROGRAMS, *programs, *shared)]
        self._inits = {}
        try:
            self._disks = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="hosts-")))
            # The user must be able to change what the test makes in the shared folders.
            self.callback(os.umask, os.umask(0))
            for folder in shared:
                subprocess.run(["chown", "-R", f"{USER_ID}:{USER_ID}", folder], check=True)
            self._switch = self._hold("unshare", "--net", "sh", "-c", "echo ready; exec cat")
            self._on_switch("ip link set lo up")
            for network, start in NETWORKS.items():
                self._on_switch(f"ip link add {network} up type bridge")
                self._on_switch(f"ip address add {start}.1/24 dev {network}")
            for node in self.nodes:
                self.boot(node)
        except BaseException:
            self.close()
            raise

    # Running commands.

    def as_root(self, node, cwd="/"):
        """The words before a command that runs on this host, as a child of their process."""
        target = f"--target={self._inits[node].pid}"
        return "nsenter", target, *NAMESPACES, "env", f"--chdir={cwd}"

    def as_user(self, node, cwd="/"):
        """Like `as_root`, for an ordinary user with the site's variables."""
        user = "setpriv", f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups"
        unset = (f"--unset={name}" for name in ROOTS_VARIABLES)
        exported = (f"{name}={value}" for name, value in VARIABLES.items())
        return *self.as_root(node, cwd), *user, "env", *unset, *exported

    def for_next_fork(self, node):
        """Return a function, after whose call a process's next child runs as the user there."""
        return partial(_prepare_fork, self._inits[node].pid)

    def run(self, node, command):
        """Run a line of shell as root, and return its output."""
        return subprocess.check_output([*self.as_root(node), "sh", "-ec", command], text=True)

    def join_switch(self):
        """Let this thread, and all that it starts, reach the hosts, from the address 1."""
        outside = self.enter_context(THIS_NAMESPACE.open())
        self.callback(call, "setns", outside.fileno(), CLONE_NEWNET)
        with self._switch_namespace.open() as switch:
            call("setns", switch.fileno(), CLONE_NEWNET)

    def mount_namespace(self, node):
        return f"/proc/{self._inits[node].pid}/ns/mnt"

    # Power.

    def boot(self, node):
        """Start a host, with an empty /tmp. It has been up for `node` days longer than n0."""
        disk = Path(tempfile.mkdtemp(dir=self._disks))
        (disk / "hosts").write_text("")
        (disk / "passwd").write_text(
            f"root:x:0:0::/root:/bin/sh\nuser:x:{USER_ID}:{USER_ID}::/tmp/home:/bin/sh\n"
        )
        (disk / "group").write_text(f"root:x:0:\nuser:x:{USER_ID}:\n")
        (disk / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        (disk / "boot_id").write_text(f"{uuid.uuid4()}\n")
        clocks = f"--monotonic={node * DAY}", f"--boottime={node * DAY}"
        init = "env", f"NAME=n{node}", f"DISK={disk}", "sh", "-c", _init_script(self._visible)
        unshare = self._hold("unshare", *NAMESPACES, *clocks, "--fork", *init)
        (self._inits[node],) = psutil.Process(unshare.pid).children()
        self.set_names(node, [(f"n{each}", self.address(each)) for each in self.nodes])
        for network in NETWORKS:
            peer = f"peer {network} netns {self._inits[node].pid}"
            self._on_switch(f"ip link add {network}-{node} up master {network} type veth {peer}")
            self.run(node, f"ip address add {self.address(node, network)}/24 dev {network}")
            self.run(node, f"ip link set {network} up")
        self.run(node, "ip link add docker0 up type bridge")
        self.run(node, "ip address add 172.17.0.1/16 dev docker0")

    def power_off(self, node):
        """End a host at once. Its peers get no FIN and no RST."""
        for network in NETWORKS:
            self._on_switch(f"ip link delete {network}-{node}")
        self._inits.pop(node).kill()

    # Networks.

    def address(self, node, network="eth0"):
        return f"{NETWORKS[network]}.{10 + node}"

    def set_names(self, node, names):
        """Replace a host's /etc/hosts with these pairs of a name and an address."""
        lines = [f"{address} {name}\n" for name, address in (("localhost", "127.0.0.1"), *names)]
        Path(f"/proc/{self._inits[node].pid}/root/etc/hosts").write_text("".join(lines))

    def unplug(self, node, *networks):
        """Silence a host on these networks or on all. Its links stay up, and nothing is closed."""
        for network in networks or NETWORKS:
            self._on_switch(f"ip link set {network}-{node} nomaster")

    def plug(self, node):
        for network in NETWORKS:
            self._on_switch(f"ip link set {network}-{node} master {network}")

    def firewall(self, node, network, ports, verdict="drop"):
        """Admit new TCP connections from a network only on `ports`, such as "22,29500-29510"."""
        rule = f"iifname {network} tcp flags & (syn | ack) == syn tcp dport != {{ {ports} }}"
        chain = f"chain input {{ type filter hook input priority 0; {rule} {verdict}; }}"
        self.run(node, f"echo 'table inet site {{ {chain}; }}' | nft -f -")

    def limit_rate(self, node, network, rate):
        """Limit what a host receives on a network to a `rate` such as "50mbit"."""
        queue = f"tbf rate {rate} burst 256k latency 200ms"
        self._on_switch(f"tc qdisc replace dev {network}-{node} root {queue}")

    def received(self, node, network):
        """The bytes that a host has received on a network."""
        return int(self.run(node, f"cat /sys/class/net/{network}/statistics/rx_bytes"))

    @property
    def _switch_namespace(self):
        return Path(f"/proc/{self._switch.pid}/ns/net")

    def _on_switch(self, command):
        subprocess.run(["nsenter", f"--net={self._switch_namespace}", *command.split()], check=True)

    def _hold(self, *command):
        """Start a process that holds new namespaces until its input closes."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = self.enter_context(subprocess.Popen(command, start_new_session=True, **pipes))
        self.callback(_end, holder)
        assert holder.stdout.readline() == b"ready\n", "The host did not boot."
        return holder


def _end(holder):
    holder.stdin.close()
    try:
        holder.wait(5)
    except subprocess.TimeoutExpired:
        # Its processes are dead, but it waits for one that its parent outside has not reaped.
        holder.kill()


def _prepare_fork(init):
    is_pending = True

    def enter(name):
        with Path(f"/proc/{init}/ns/{name}").open() as namespace:
            call("setns", namespace.fileno(), 0)

    def become_user():
        nonlocal is_pending
        # The child's own forks come here too.
        if not is_pending:
            return
        is_pending = False
        folder = Path.cwd()
        for name in "net", "uts", "ipc", "time", "mnt":
            enter(name)
        os.setgroups([])
        os.setgid(USER_ID)
        os.setuid(USER_ID)
        # Without an exec, its files in /proc would stay root's.
        call("prctl", PR_SET_DUMPABLE, 1)
        os.chdir(folder)
        for name in ROOTS_VARIABLES:
            os.environ.pop(name, None)
        os.environ.update(VARIABLES)

    # LLVM's OpenMP notes a child's ID in /dev/shm during the fork, and aborts if a process of
    # another host has had the same.
    call("unshare", CLONE_NEWNS)
    subprocess.run("mount --make-rslave / && mount -t tmpfs none /dev/shm", shell=True, check=True)
    enter("pid")
    os.register_at_fork(after_in_child=become_user)


def _init_script(visible):
    """The folders below /tmp, or below one that is closed to the user, get open ones above them."""
    set_aside = []
    put_back = []
    covered = {Path("/tmp")}
    for number, folder in enumerate(_open_parts(sorted(set(visible)))):
        closed = [each for each in folder.parents if each in covered or not _is_open(each)]
        if not closed:
            continue
        if closed[-1] not in covered:
            covered.add(closed[-1])
            put_back.append(f"mount -t tmpfs -o mode=755 none {shlex.quote(str(closed[-1]))}")
        path = shlex.quote(str(folder))
        set_aside.append(f"mkdir machine/{number}; mount --rbind {path} machine/{number}")
        put_back.append(f"mkdir -p {path}; mount --move /run/machine/{number} {path}")
    return INIT.format(set_aside="\n".join(set_aside), put_back="\n".join(put_back), user=USER_ID)


def _open_parts(folders):
    """Replace each folder that is closed to the user, like one of mktemp, with those in it."""
    for folder in folders:
        if _is_open(folder):
            yield folder
        else:
            yield from (each for each in folder.iterdir() if each.is_dir())


def _is_open(folder):
    status = folder.stat()
    return status.st_uid == USER_ID or status.st_mode & 0o001
