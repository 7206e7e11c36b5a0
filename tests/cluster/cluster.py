"""Starts and ends a cluster, and does to its nodes what a test asks for."""

import contextlib
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from everstep.elastic.store.private_etcd import find_etcd
from tests.add_ons import add_on
from tests.cluster import cgroups
from tests.cluster.gpus import Gpus
from tests.cluster.images import borrowed_mounts, write_images
from tests.cluster.job import RealRelease
from tests.cluster.pods import WATCH, Pods
from tests.cluster.volumes import CLAIM, make_volumes
from tests.cluster.waiting import until
from tests.e2e.kubernetes.cluster import Clients
from tests.e2e.kubernetes.megatron_job import TIMEOUT
from tests.e2e.kubernetes.programs import program

SCRIPTS = Path(__file__).parent
STATE = '{.status.conditions[?(@.type=="Ready")].status} {.status.allocatable.nvidia\\.com/gpu}'


class RealCluster(Clients):
    """A running cluster. `data` has the files of the manual's claim, which pods see in /data."""

    def __init__(self, folder, nodes, gpus, plane):
        self.folder = folder
        self.nodes = nodes
        self.gpus = gpus
        self.data = folder / CLAIM
        self.pods = Pods(folder)
        self.plane = plane
        """The process of which all others in the cluster descend."""
        self.enter = "nsenter", f"--target={plane.pid}", "--net"

    def release(self, values):
        """Return the release run1, which is not installed yet."""
        return RealRelease(self, values)

    def power_off(self, node):
        self._operate("power-off", node)

    def power_on(self, node):
        """Boot the node with the disk that it had, and return at once."""
        self._operate("power-on", node)

    def unplug(self, node):
        """Pull the node's network cable. Its pods keep running, and keep their volumes."""
        self._operate("unplug", node)

    def plug(self, node):
        self._operate("plug", node)

    def run_on(self, node, *command):
        """Run a command as root of a node, and return its output."""
        return self._operate("run", node, *command)

    def kill(self, pod):
        """Kill all processes of a pod's container, as cgroup v2 does when it runs out of memory."""
        container = pod.container["containerID"].removeprefix("containerd://")
        self.run_on(pod.node, "ctr", "-n", "k8s.io", "task", "kill", "-a", "-s", "KILL", container)

    def wait_for_node(self, node, gpus=1):
        """Wait until Kubernetes says that the node is ready, and has so many GPUs."""
        self.kubectl("wait", "--for=create", f"node/{node}", TIMEOUT)
        ask = "get", "node", node, f"--output=jsonpath={STATE}"
        until(f"the node {node}", lambda: self.kubectl(*ask) == f"True {gpus}")

    def _operate(self, *arguments):
        namespaces = *self.enter, "--mount", "--pid", f"--wdns={self.folder}"
        command = [*namespaces, SCRIPTS / "node.sh", *arguments]
        return subprocess.check_output(command, env=_environment(), text=True)


@contextlib.contextmanager
def running_cluster(folder, *, nodes=3, gpus=1, image=None, transformer_engine=False):
    """Run up to nine nodes with so many `gpus` each until the end of the block, or skip the test.

    `image` is the archive of `built_image`, if the job is to use that.
    """
    skip_if_impossible()
    names = tuple(f"n{number + 1}" for number in range(nodes))
    devices = Gpus(folder, names, gpus, transformer_engine=transformer_engine)
    write_images(folder / "images", image)
    mounts = [devices.mount] if image else [devices.mount, *borrowed_mounts()]
    (folder / "mounts.json").write_text(json.dumps(mounts))
    with contextlib.ExitStack() as stack:
        stack.callback(_remove_images, folder)
        made = stack.enter_context(cgroups.made_cgroups(nodes))
        (folder / "cgroups").write_text("".join(f"{each}\n" for each in made))
        cluster = RealCluster(folder, names, devices, stack.enter_context(_running_plane(folder)))
        for name in names:
            cluster.power_on(name)
        stack.enter_context(_watching_pods(cluster))
        make_volumes(cluster)
        cluster.kubectl("label", "ns", "default", "pod-security.kubernetes.io/enforce=restricted")
        for name in names:
            cluster.wait_for_node(name, gpus)
        yield cluster


def skip_if_impossible():
    """Skip where a cluster cannot run, even in CI, whose machines may have cgroup v2."""
    if lack := cgroups.why_unusable() if os.geteuid() == 0 else "root":
        pytest.skip(f"The real Kubernetes cluster needs {lack}.")
    if "overlay" not in Path("/proc/filesystems").read_text():
        pytest.skip("The real Kubernetes cluster needs the kernel's module overlay.")
    if subprocess.run(["unshare", "--net", "--mount", "true"], check=False).returncode:
        pytest.skip("The real Kubernetes cluster needs the right to create namespaces.")


def _environment():
    """The scripts get none of the user's variables, such as a proxy or a KUBECONFIG."""
    programs = program("containerd", "cluster"), program("kubelet"), find_etcd()
    return {
        "PATH": ":".join([*(str(each.parent) for each in programs), "/usr/sbin:/usr/bin"]),
        "CNI_PATH": str(add_on("cluster") / "lib/cni"),
        "PYTHON": sys.executable,
    }


@contextlib.contextmanager
def _running_plane(folder):
    namespaces = "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"
    log = folder / "plane.log"
    with log.open("w") as file:
        unshare = psutil.Popen(
            ["unshare", *namespaces, SCRIPTS / "plane.sh"],
            cwd=folder,
            env=_environment(),
            stdin=subprocess.PIPE,
            stdout=file,
            stderr=file,
        )
    try:
        until("the control plane", lambda: (folder / "ready").exists() or unshare.poll())
        assert unshare.poll() is None, log.read_text()
        yield unshare.children()[0]
    finally:
        for plane in unshare.children() if unshare.poll() is None else ():
            plane.kill()
        unshare.communicate()


@contextlib.contextmanager
def _watching_pods(cluster):
    """Record all changes of pods, and leave a kubectl in the folder for whoever debugs a test."""
    kubectl = cluster.folder / "kubectl"
    command = *cluster.enter, str(program("kubectl")), *cluster.kubectl_options
    kubectl.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    kubectl.chmod(0o755)
    with (cluster.folder / "pods.jsonl").open("w") as file:
        watch = subprocess.Popen([*command, "get", "--raw", WATCH], stdout=file)
    try:
        yield
    finally:
        kubectl.unlink()
        watch.kill()
        watch.wait()
        cluster.pods.logs("")


def _remove_images(folder):
    """pytest keeps the folders of its last runs, and these parts of them take gigabytes."""
    for each in "images", "containerd", "n*/lib":
        for found in folder.glob(each):
            shutil.rmtree(found)
