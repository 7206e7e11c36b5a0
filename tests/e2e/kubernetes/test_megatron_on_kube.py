"""A job, installed as the manual says, goes through a cluster's daily events.

The tests share the job and run in order. It has two pods with two emulated GPUs each, the bundled
etcd, and a third node for a pod that has to move.
"""

import re
from html import unescape

import pytest

from everstep.elastic.store.job_clock import HostClocks
from everstep.trainer.views.report import report
from tests.e2e.kubernetes.drivers import Drivers
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.kubernetes.megatron_job import INSTALL, PODS, TIMEOUT, UPGRADE, VALUES
from tests.e2e.kubernetes.programs import CommandFailed
from tests.e2e.kubernetes.release import WAIT_SECONDS, Release
from tests.e2e.monitoring.panels import check_panels
from tests.e2e.monitoring.servers import scraping
from tests.gpu.conftest import _gpus  # noqa: F401

NODES = "a", "b", "c"
NOTIFY = {
    "command": 'echo "$TOKEN $EVERSTEP_SUMMARY" >> "$EVERSTEP_RUN_DIR/messages"',
    "secret": "pager",
}


@pytest.fixture(scope="module")
def drivers(tmp_path_factory):
    return Drivers(tmp_path_factory.mktemp("drivers"), NODES, gpus=2)


@pytest.fixture(scope="module")
def installed(cluster, drivers, tmp_path_factory):
    cluster.make_volumes(7)
    cluster.make_claim(VALUES["volume"]["claim"])
    cluster.kubectl("label", "ns", "default", "pod-security.kubernetes.io/enforce=restricted")
    cluster.kubectl("create", "secret", "generic", "pager", "--from-literal=TOKEN=xoxb")
    files = tmp_path_factory.mktemp("megatron")
    kubelet = Kubelet(cluster, NODES, files, gpus=2, environment=drivers.environment)
    with kubelet.serving():
        release = Release(cluster, kubelet, VALUES | {"notify": NOTIFY})
        release.run(INSTALL)
        release.wait_for_steps(2, 2)
        yield release


@pytest.fixture
def job(installed):
    """The job. No test may lose a committed step, or outlast a pod's grace period."""
    before = installed.steps()
    yield installed
    steps = installed.steps()
    assert steps[: len(before)] == before
    assert [line["step"] for line in steps] == [*range(len(steps))]
    assert not any(plan["lost_steps"] for plan in installed.entries("plan"))
    assert not any(entry["steps"] for entry in installed.entries("taken_back"))
    # In an uninstall, etcd's leader waits in vain to hand over to members that also exit.
    assert not [pod for pod in installed.kubelet.killed if "etcd" not in pod]


def learning_rates(job):
    """The learning rate of each iteration, from Megatron's own lines in the pods' logs."""
    line = r"iteration +(\d+)/.*learning rate: (\S+)"
    found = re.findall(line, job.kubelet.logs("run1-agent"))
    return [float(rate) for _, rate in sorted(found, key=lambda each: int(each[0]))]


@pytest.mark.chaos
def test_a_deleted_pod_is_replaced(job):
    job.cluster.kubectl("delete", "pod", "run1-agent-0", TIMEOUT)
    job.wait_for_steps(2, 2)
    assert job.entries("drained")[-1]["node"] == 0
    assert not job.status().failures


@pytest.mark.chaos
def test_the_pod_of_a_drained_node_moves_to_another(job):
    node = job.node_of("run1-agent-1")
    job.run("kubectl drain", node, "--delete-emptydir-data", TIMEOUT)
    job.wait_for_steps(2, 2)
    assert job.node_of("run1-agent-1") != node
    assert not job.status().failures
    job.cluster.kubectl("uncordon", node)


def test_a_replica_that_loses_a_gpu_continues_at_reduced_tp(job):
    fault = "sigkill", "--slot=1.1", "--phase=backward"
    job.exec("everstep", "inject", "/data/everstep/run1", *fault, "--yes")
    job.wait_for_steps(2, 1)
    assert len(job.status().guests) == len(job.status().failures) == 1


def test_the_failure_is_in_the_controllers_logs_and_in_an_event(job):
    (lost,) = job.status().lost_gpus
    assert lost.device in job.kubelet.logs("run1-controller")
    ask = "kubectl get events --field-selector source=everstep"
    job.wait_until(lambda: {"Failure", "Planned", "Training"} <= {*job.run(ask).split()})


def test_panels_metrics_log_and_report_agree_with_the_status(job, tmp_path):
    targets = [
        f"{container.address}:{container.spec['ports'][0]['containerPort']}"
        for container in job.kubelet.containers(("run1-controller", "run1-agent"))
    ]
    with scraping(tmp_path, targets) as prometheus:
        assert check_panels(prometheus, job.printed_status, WAIT_SECONDS)["Iteration"] > 1
        incident = job.printed_status()["incidents"][-1]
        labels = f'host="{incident["host"]}", line="{incident["line"]}"'
        series = f"everstep_incident_timestamp_seconds{{{labels}}}"
        job.wait_until(lambda: prometheus.query(series, HostClocks("").wall()))
    assert "continued at reduced TP. Training resumed after" in incident["line"]
    assert incident["line"] in job.kubelet.logs("run1-controller")
    assert incident["line"] in unescape(report(job.run_dir))


def test_the_notify_command_gets_the_failure_and_the_token_of_its_secret(job):
    messages = job.run_dir / "messages"
    incident = job.printed_status()["incidents"][-1]
    job.wait_until(lambda: messages.exists() and incident["cause"] in messages.read_text())
    assert messages.read_text().startswith("xoxb run1: ")


@pytest.mark.chaos
def test_a_pod_without_usable_gpus_is_replaced_on_another_node(job, drivers):
    node = job.node_of("run1-agent-0")
    drivers.ask_for_reboot(node)
    job.kubelet.set_gpus(node, 1)
    job.wait_until(lambda: f"no usable GPU on {node}" in job.kubelet.logs("run1-controller"))
    steps = len(job.steps())
    job.wait_until(lambda: len(job.steps()) > steps + 1 and len(job.status().degrees) == 2)
    assert job.node_of("run1-agent-0") != node
    drivers.reboot(node)
    job.kubelet.set_gpus(node, 2)


def test_controllers_may_delete_only_the_pods_of_agents_and_etcd(job):
    account = "--as=system:serviceaccount:default:run1-controller"
    job.cluster.kubectl("delete", "pod", "run1-agent-0", "--dry-run=server", account)
    job.cluster.kubectl("delete", "pod", "run1-etcd-0", "--dry-run=server", account)
    with pytest.raises(CommandFailed, match="Forbidden"):
        job.cluster.kubectl("delete", "pod", "another-pod", "--dry-run=server", account)


@pytest.mark.chaos
def test_an_upgrade_changes_the_learning_rate_in_the_same_pods(job):
    pods = job.kubelet.containers("run1-agent")
    assert learning_rates(job)[-1] == 3e-3
    job.values["args"] = job.values["args"].replace("--lr 3e-3", "--lr 1e-3")
    job.run(UPGRADE)
    assert job.entries("update_applied")
    job.wait_until(lambda: learning_rates(job)[-1] == 1e-3)
    assert job.kubelet.containers("run1-agent") == pods


@pytest.mark.chaos
def test_a_new_install_continues_after_the_last_step_before_the_uninstall(job):
    job.run("helm uninstall run1")
    job.wait_until(lambda: not job.kubelet.containers(PODS))
    steps, rate = job.steps(), learning_rates(job)[-1]
    job.run(INSTALL)
    job.wait_for_steps(2, 2)
    assert job.entries("plan")[-1]["resume_step"] >= len(steps)
    assert job.steps()[: len(steps)] == steps
    assert learning_rates(job)[-1] == rate
