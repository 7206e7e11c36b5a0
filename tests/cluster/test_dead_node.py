"""docs/kubernetes.md on real kubelets, with the chart's default timeouts and nobody's help."""

from tests.cluster.job import VALUES
from tests.e2e.kubernetes.megatron_job import INSTALL, PODS, TIMEOUT

AGENTS, CONTROLLERS, ETCD = PODS
LOGS = "kubectl logs -f -l app.kubernetes.io/instance=run1,app.kubernetes.io/component=agent"
EVENTS = "kubectl get events --field-selector source=everstep"


def test_a_job_replaces_the_pod_of_a_dead_node_and_uses_the_node_when_it_returns(cluster):
    job = cluster.release(VALUES)
    job.run(INSTALL)
    job.wait_for_steps(1, 1)
    job.wait_until(lambda: len(cluster.pods.ready(PODS)) == 2 + 2 + 3)
    assert not job.printed_status()["failures"]
    assert "lm loss" in job.run(LOGS, "--follow=false", "--tail=-1")

    # The node takes a member of etcd with it, and perhaps the leading controller.
    members = [pod.node for pod in cluster.pods.named(ETCD)]
    victim = min(cluster.pods.named(AGENTS), key=lambda pod: abs(members.count(pod.node) - 1))
    before = job.steps()
    cluster.power_off(victim.node)
    job.wait_for_steps(1)
    job.wait_for_steps(1, 1)
    substitute = job.node_of(victim.name)
    assert substitute != victim.node
    assert {"Failure", "Planned", "Training"} <= {*job.run(EVENTS).split()}

    cluster.power_on(victim.node)
    cluster.wait_for_node(victim.node)
    job.wait_until(lambda: len(cluster.pods.ready(PODS)) == 2 + 2 + 3)
    failures = job.status().failures
    job.run("kubectl drain", substitute, "--delete-emptydir-data", TIMEOUT)
    job.wait_for_steps(1, 1)
    assert job.node_of(victim.name) == victim.node
    assert job.entries("drained")
    assert job.status().failures == failures
    job.check_no_step_is_lost(before)
