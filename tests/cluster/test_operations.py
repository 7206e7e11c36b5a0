"""One run through the less common setups and operations of the chart, on real kubelets.

The tests share a cluster, and each begins and ends with both replicas at work. The run starts on
the host network. Its new image brings a memory limit that snapshots just fit, which holds for all
that follows. In the end, it is installed again as a Job.
"""

import json
import re
from typing import NamedTuple

import psutil
import pytest

from everstep.elastic.snapshots.commits import MIN_SLOTS
from everstep.elastic.snapshots.host_memory import RESERVE_BYTES
from tests.cluster.cluster import running_cluster
from tests.cluster.job import VALUES
from tests.e2e.kubernetes.megatron_job import INSTALL, PODS, TIMEOUT, UPGRADE
from tests.e2e.kubernetes.programs import CommandFailed

pytestmark = pytest.mark.chaos
AGENTS, CONTROLLERS, ETCD = PODS
# A node's snapshots must be larger than the differences between two starts.
LARGER_MODEL = "--num-layers 2 --hidden-size 512 --use-distributed-optimizer"
DEAD_PROXY = [
    {"name": name, "value": "http://127.0.0.1:9"} for name in ("https_proxy", "http_proxy")
]


class Memory(NamedTuple):
    """What an agent's cgroup holds, without the page cache."""

    used: int
    snapshots: int
    kills: int


def memory_of(cluster, pod):
    files = (
        f"/sys/fs/cgroup/memory/memory.{it}" for it in ("usage_in_bytes", "stat", "oom_control")
    )
    usage, *lines = cluster.kubectl("exec", pod.name, "--", "cat", *files).splitlines()
    stat = {name: int(value) for name, value in map(str.split, lines)}
    cached = stat["total_active_file"] + stat["total_inactive_file"]
    return Memory(int(usage) - cached, stat["total_shmem"], stat["oom_kill"])


def starts(job):
    return len(job.entries("start") + job.entries("restart"))


def wait_until_whole(job):
    job.wait_for_steps(1, 1)
    job.wait_until(lambda: len(job.cluster.pods.ready(PODS)) == 2 + 2 + 3)


def check_snapshots_fit(job):
    """A single replica may have done without snapshots meanwhile, but nothing was killed."""
    job.wait_until(lambda: job.status().snapshot_buffers or job.status().why_no_snapshots)
    assert job.status().why_no_snapshots is None
    assert job.status().snapshot_buffers >= MIN_SLOTS
    assert not any(memory_of(job.cluster, pod).kills for pod in job.cluster.pods.ready(AGENTS))


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("operations")) as cluster:
        level = "pod-security.kubernetes.io/enforce=privileged"
        cluster.kubectl("label", "--overwrite", "namespace", "default", level)
        job = cluster.release(VALUES | {"args": f"{VALUES['args']} {LARGER_MODEL}"})
        job.values["agent"]["hostNetwork"] = True
        job.values["pods"]["env"] += DEAD_PROXY
        job.run(INSTALL)
        wait_until_whole(job)
        yield job


@pytest.fixture(scope="module")
def job(installed):
    """The job in its new image."""
    installed.wait_until(lambda: installed.status().snapshot_buffers == MIN_SLOTS)
    memory = max(memory_of(installed.cluster, it) for it in installed.cluster.pods.named(AGENTS))
    # A third snapshot just fits, and Megatron's save. That copies the node's own half of one.
    limit = memory.used + memory.snapshots // MIN_SLOTS * 3 // 2 + RESERVE_BYTES
    installed.values["agent"]["resources"]["limits"] = {"memory": f"{limit >> 20}Mi"}
    installed.values["image"]["tag"] = "2"
    installed.run(UPGRADE)
    installed.wait_until(lambda: starts(installed) == 2)
    wait_until_whole(installed)
    return installed


def test_agents_on_the_host_network_train_with_tls_to_etcd_and_a_dead_proxy(installed):
    cluster = installed.cluster
    for pod in cluster.pods.named(AGENTS):
        assert pod.manifest["status"]["podIP"] == pod.manifest["status"]["hostIP"]
    with pytest.raises(CommandFailed):
        cluster.kubectl("exec", "run1-etcd-0", "--", "etcdctl", "get", "/")
    assert installed.printed_status()["snapshot_copies"] == 2
    assert "Training" in installed.run("kubectl get events --field-selector source=everstep")
    assert not installed.status().failures
    assert not re.search("not respond|Check that etcd", cluster.pods.logs("run1-[ac]"))


def test_a_new_image_repeats_no_iteration(job):
    pods = job.cluster.pods.named((AGENTS, CONTROLLERS))
    assert {pod.manifest["spec"]["containers"][0]["image"][-2:] for pod in pods} == {":2"}
    logged = re.findall(r"iteration +(\d+)/", job.cluster.pods.logs(AGENTS))
    assert sorted(map(int, logged)) == [*range(1, len(logged) + 1)]
    assert not job.status().failures
    job.check_no_step_is_lost([])


def test_a_killed_rank_resumes_from_snapshots_that_just_fit_the_memory_limit(job):
    check_snapshots_fit(job)
    limit = int(job.values["agent"]["resources"]["limits"]["memory"].removesuffix("Mi")) << 20
    memory = max(memory_of(job.cluster, pod) for pod in job.cluster.pods.named(AGENTS))
    assert limit - memory.used - RESERVE_BYTES < memory.snapshots, "The limit is not tight."

    before = job.steps()
    generation = job.status().generation
    next(filter(is_rank, job.cluster.plane.children(recursive=True))).kill()
    job.wait_until(lambda: job.status().generation > generation)
    wait_until_whole(job)
    check_snapshots_fit(job)
    assert not job.entries("no_snapshots")
    job.check_no_step_is_lost(before)


def is_rank(process):
    try:
        return bool(re.match(r"everstep run1 \S+ rank", " ".join(process.cmdline())))
    except psutil.NoSuchProcess:
        return False


def test_an_unplugged_node_is_replaced_and_its_return_disturbs_nothing(job):
    cluster = job.cluster
    members = [pod.node for pod in cluster.pods.named(ETCD)]
    victim = min(cluster.pods.named(AGENTS), key=lambda pod: members.count(pod.node))
    before = job.steps()
    cluster.unplug(victim.node)
    job.wait_for_steps(1)
    job.wait_for_steps(1, 1)
    assert job.node_of(victim.name) != victim.node
    assert any("by force" in entry["reason"] for entry in job.entries("pod_trouble"))

    # The old agent and its rank still run, and reach etcd before their kubelet ends them.
    container = victim.container["containerID"].removeprefix("containerd://")

    def is_old_agent_running():
        return container in cluster.run_on(victim.node, "ctr", "-n", "k8s.io", "task", "ls", "-q")

    assert is_old_agent_running()
    plans = job.entries("plan")
    cluster.plug(victim.node)
    job.wait_until(lambda: not is_old_agent_running())
    wait_until_whole(job)
    assert job.entries("plan") == plans
    check_snapshots_fit(job)
    job.check_no_step_is_lost(before)


def test_the_pods_of_a_job_are_evicted_one_after_another_without_a_failure(job):
    cluster = job.cluster
    before = job.steps()
    job.run("helm uninstall run1")
    job.wait_until(lambda: not cluster.pods.named(PODS))
    job.values["agent"] |= {"workload": "job", "hostNetwork": False}
    job.run(INSTALL)
    job.wait_until(lambda: starts(job) == 3)
    wait_until_whole(job)

    def evict(pod):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        path = f"/api/v1/namespaces/default/pods/{pod.name}/eviction"
        return cluster.kubectl("create", "--raw", path, "-f-", input=json.dumps(eviction))

    def wait_for_budget():
        allowed = "--for=jsonpath={.status.disruptionsAllowed}=1"
        cluster.kubectl("wait", f"pdb/{AGENTS}", allowed, TIMEOUT)

    failures = job.entries("failure")
    waits = job.entries("waiting_for_devices")
    first, second = cluster.pods.named(AGENTS)
    wait_for_budget()
    evict(first)
    with pytest.raises(CommandFailed, match="disruption budget"):
        evict(second)
    job.wait_until(lambda: cluster.pods.are_gone([first]))
    wait_for_budget()
    evict(second)
    job.wait_until(lambda: cluster.pods.are_gone([second]))
    wait_until_whole(job)

    assert (first.exit_code, second.exit_code) == (75, 75)
    assert not cluster.kubectl("get", "job", AGENTS, "--output=jsonpath={.status.failed}")
    assert (job.entries("failure"), job.entries("waiting_for_devices")) == (failures, waits)
    check_snapshots_fit(job)
    job.check_no_step_is_lost(before)
