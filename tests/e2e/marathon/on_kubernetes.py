"""A Helm release on the local control plane, and what that cluster does to it."""

import time

import psutil
from kubernetes import client

from everstep.elastic.run_files.tail import Tail
from tests.e2e.kubernetes.megatron_job import INSTALL, PODS
from tests.e2e.marathon.course import draw_schedule
from tests.e2e.marathon.job import NODES
from tests.e2e.marathon.troubles import kill_rank, kill_rank_in_save

CLUSTER_NODES = tuple(f"n{number}" for number in range(NODES + 1))
"""The job can replace the first node that fails, but not the second."""
AGENTS, CONTROLLERS, _ = PODS
MAX_RESTARTS = 3
"""A kill and a node's reboot restart a container too."""


class InstalledJob:
    """Installs `release`, and is the course's `Cluster`."""

    def __init__(self, release, drivers):
        self.release = release
        self.kubelet = release.kubelet
        self.drivers = drivers
        self.core = client.CoreV1Api(release.cluster.connect())
        self.lost = []
        journal = release.run_dir / "journal.jsonl"
        self._journal = Tail(journal, journal.stat().st_size)
        self._ending = None
        self._polled_at = time.monotonic()
        release.run(INSTALL)

    def poll(self):
        if time.monotonic() > self._polled_at + 1:
            self._refresh()
        return self._ending

    def has_idle_nodes(self):
        # Kubernetes does not replace the pod of a node that it cannot reach.
        return not self.lost

    def logs(self):
        pods = self.release.cluster.kubectl("get", "pods", "-o", "wide")
        names = [each.name for each in self.running((AGENTS, CONTROLLERS))]
        return "\n".join([pods, *(f"{name}:\n{self.kubelet.logs(name)[-1500:]}" for name in names)])

    def running(self, prefix):
        found = [
            it for it in self.kubelet.containers(prefix) if it.process and it.exit_code is None
        ]
        return sorted(found, key=lambda each: each.name)

    def _refresh(self):
        self._polled_at = time.monotonic()
        # A StatefulSet's pods stay when their job has ended.
        for entry in self._journal.read():
            if entry["event"] == "finish" and entry["outcome"] not in ("saved", "interrupted"):
                self._ending = entry["outcome"]
        for pod in self.kubelet.restarted:
            if self.kubelet.restarted.count(pod) > MAX_RESTARTS:
                self._ending = f"{pod} keeps crashing"


def evict_agent(course, rng):
    _evict(course, [rng.choice(course.cluster.running(AGENTS))])


def evict_all(course, rng):
    """All agents go at once, perhaps with the controllers, and perhaps with etcd too."""
    running = course.iteration
    _evict(course, course.cluster.running(PODS[: rng.randint(1, len(PODS))]))
    course.kept = running


def reinstall(course, _rng):
    """The cluster is needed for something else, and the next launch has a new etcd."""
    cluster = course.cluster
    running = course.iteration
    cluster.release.run("helm uninstall run1")
    course.until("the end of all pods", lambda: not cluster.kubelet.containers(PODS))
    claims = cluster.core.list_persistent_volume_claim_for_all_namespaces
    course.until("the deletion of etcd's claims", lambda: len(claims().items) == 1)
    course.kept = running
    cluster.release.run(INSTALL)


def kill_agent(course, rng):
    _kill(course, [rng.choice(course.cluster.running(AGENTS))])


def kill_controllers(course, _rng):
    _kill(course, course.cluster.running(CONTROLLERS))


def break_gpu(course, rng):
    """The driver asks for a reboot, and the device plugin stops offering the GPU."""
    node = _node_of_any_rank(course, rng)
    ranks = course.ranks
    course.cluster.drivers.ask_for_reboot(node)
    course.cluster.kubelet.set_gpus(node, 0)
    course.say(f"  Broke the GPU of {node}.")
    course.until(f"the job to leave {node}", lambda: course.ranks < ranks)


def lose_node(course, rng):
    """The node may take a controller and a member of etcd with it."""
    node = _node_of_any_rank(course, rng)
    course.cluster.kubelet.lose(node)
    course.cluster.lost.append(node)
    course.say(f"  Lost {node}.")


def repair_node(course, _rng):
    node = course.cluster.lost.pop()
    course.cluster.kubelet.restore(node)
    course.say(f"  Repaired {node}.")


def _evict(course, containers):
    """Delete pods as the scheduler does when it preempts them, whatever their budgets allow."""
    for each in containers:
        course.cluster.core.delete_namespaced_pod(each.name, "default")
    course.say(f"  Evicted {', '.join(each.name for each in containers)}.")
    course.until("their exit", lambda: all(each.exit_code is not None for each in containers))


def _kill(course, containers):
    for each in containers:
        course.cluster.kubelet.kill(each)
        course.say(f"  Killed the container of {each.name}.")


def _node_of_any_rank(course, rng):
    return psutil.Process(course.pids[rng.randrange(course.ranks)]).environ()["EVERSTEP_KUBE_NODE"]


AT_ANY_TIME = evict_agent, kill_rank, kill_rank_in_save, kill_agent, kill_controllers
TROUBLES = {
    each.__name__: each
    for each in (*AT_ANY_TIME, evict_all, reinstall, break_gpu, lose_node, repair_node)
}


def schedule(rng):
    """All pods go once before a node is lost, and once while the cluster has too few."""
    in_order = *rng.sample([reinstall, break_gpu], 2), lose_node, evict_all, repair_node
    return draw_schedule(rng, in_order, AT_ANY_TIME)
