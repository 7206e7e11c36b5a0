"""A Helm release on the real kubelets of `tests.cluster`, and what that cluster does to it."""

import time
from collections import Counter

from everstep.elastic.run_files.tail import Tail
from tests.e2e.kubernetes.megatron_job import INSTALL, PODS, TIMEOUT
from tests.e2e.marathon.course import draw_schedule
from tests.e2e.marathon.hung_saver import hang_saver
from tests.e2e.marathon.job import NODES
from tests.e2e.marathon.stalled_etcd import stall_etcd
from tests.e2e.marathon.troubles import kill_rank, kill_rank_in_save
from tests.support.etcd_members import members_among

CLUSTER_NODES = NODES + 1
"""The job can replace the first node that fails, but not the second."""
AGENTS, CONTROLLERS, _ = PODS
MAX_RESTARTS = 3
"""A kill restarts a container too."""


class InstalledJob:
    """Installs `release`, and is the course's `Cluster`."""

    def __init__(self, release):
        self.release = release
        self.kubernetes = release.cluster
        self.pods = release.cluster.pods
        self.lost = []
        self.broken = []
        self._journal = self.follow_journal()
        self._ending = None
        self._polled_at = time.monotonic()
        release.run(INSTALL)

    def poll(self):
        if time.monotonic() > self._polled_at + 1:
            self._refresh()
        return self._ending

    def has_idle_nodes(self):
        return CLUSTER_NODES - len(self.lost) - len(self.broken) >= NODES

    def logs(self):
        pods = self.kubernetes.kubectl("get", "pods", "-o", "wide")
        names = [each.name for each in self.running((AGENTS, CONTROLLERS))]
        return "\n".join([pods, *(f"{name}:\n{self.pods.logs(name)[-1500:]}" for name in names)])

    def follow_journal(self):
        journal = self.release.run_dir / "journal.jsonl"
        return Tail(journal, journal.stat().st_size)

    def etcd_members(self):
        # The cluster has an etcd of its own.
        processes = self.kubernetes.plane.children(recursive=True)
        return members_among(processes, lambda it: "--name=run1-etcd-" in " ".join(it.cmdline()))

    def running(self, prefix):
        # Kubernetes keeps the last status that a lost node has reported.
        return [it for it in self.pods.named(prefix) if it.is_running and it.node not in self.lost]

    def _refresh(self):
        self._polled_at = time.monotonic()
        # A StatefulSet's pods stay when their job has ended.
        for entry in self._journal.read():
            if entry["event"] == "finish" and entry["outcome"] not in ("saved", "interrupted"):
                self._ending = entry["outcome"]
        for pod, restarts in Counter(self.pods.restarted).items():
            if restarts > MAX_RESTARTS:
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
    course.until("the end of all pods", lambda: not cluster.pods.named(PODS))
    claims = [f"pvc/data-run1-etcd-{number}" for number in range(3)]
    cluster.kubernetes.kubectl("wait", "--for=delete", *claims, TIMEOUT)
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
    course.cluster.kubernetes.gpus.ask_for_reboot(node)
    course.cluster.kubernetes.gpus.set_healthy(node, 0)
    course.cluster.broken.append(node)
    course.say(f"  Broke the GPU of {node}.")
    course.until(f"the job to leave {node}", lambda: course.ranks < ranks)


def lose_node(course, rng):
    """The node may take a controller and a member of etcd with it."""
    node = _node_of_any_rank(course, rng)
    course.cluster.kubernetes.power_off(node)
    course.cluster.lost.append(node)
    course.say(f"  Lost {node}.")


def repair_node(course, _rng):
    node = course.cluster.lost.pop()
    course.cluster.kubernetes.power_on(node)
    course.say(f"  Repaired {node}.")


def _evict(course, pods):
    """Delete pods as the scheduler does when it preempts them, whatever their budgets allow."""
    names = [each.name for each in pods]
    course.cluster.kubernetes.kubectl("delete", "pods", *names, "--wait=false")
    course.say(f"  Evicted {', '.join(names)}.")
    course.until("their exit", lambda: course.cluster.pods.are_gone(pods))


def _kill(course, pods):
    for each in pods:
        course.cluster.kubernetes.kill(each)
        course.say(f"  Killed the container of {each.name}.")


def _node_of_any_rank(course, rng):
    return course.process_of(rng.randrange(course.ranks)).environ()["EVERSTEP_KUBE_NODE"]


AT_ANY_TIME = evict_agent, kill_rank, kill_rank_in_save, kill_agent, kill_controllers
AT_ANY_TIME += hang_saver, stall_etcd
TROUBLES = {
    each.__name__: each
    for each in (*AT_ANY_TIME, evict_all, reinstall, break_gpu, lose_node, repair_node)
}


def schedule(rng):
    """All pods go once before a node is lost, and once while the cluster has too few."""
    in_order = *rng.sample([reinstall, break_gpu], 2), lose_node, evict_all, repair_node
    return draw_schedule(rng, in_order, AT_ANY_TIME)
