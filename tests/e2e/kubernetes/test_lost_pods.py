"""Kubernetes replaces a lost pod once a controller or a user has freed it. No container runs."""

import json
import re
import shlex
from functools import partial

import pytest
from kubernetes.config import new_client_from_config

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.health.lost_pods import FENCE_SECONDS, LostPods
from everstep.health.probes import kubernetes
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.torchrun.jobs import until
from tests.integration.helm.charts import CHART

VALUES = {
    "nodes": 1,
    "gpusPerNode": 1,
    "script": "/pretrain_gpt.py",
    "runDirectory": {"existingClaim": "run"},
    "etcd": {"mode": "external", "endpoints": ["127.0.0.1:1"]},
    "controller": {"replicas": 1},
}
PERMITTED = {"kubernetes": {"replace_lost_pods_after_seconds": FENCE_SECONDS}}
wait_until = partial(until, seconds=180)


@pytest.fixture(scope="module")
def kubelet(cluster, tmp_path_factory):
    """Its node stays ready, but it has stopped looking after the node's pods."""
    cluster.make_volumes(1)
    cluster.make_claim("run")
    files = tmp_path_factory.mktemp("lost")
    with Kubelet(cluster, ("a",), files, starts=False, gpus=8).serving() as kubelet:
        kubelet.ignore_pods()
        yield kubelet


@pytest.mark.parametrize(
    ("name", "workload", "job", "needs_user"),
    [
        ("set", "statefulset", {}, False),
        ("permitted", "job", PERMITTED, False),
        ("plain", "job", {}, True),
    ],
)
def test_a_lost_pod_is_replaced_by_the_controller_or_by_its_command(
    cluster, kubelet, tmp_path, monkeypatch, name, workload, job, needs_user
):
    cluster.helm(
        "install", name, CHART, values=VALUES | {"agent": {"workload": workload}, "job": job}
    )
    token = cluster.kubectl("create", "token", f"{name}-controller")
    cluster.write_kubeconfig(path := tmp_path / "controller.yaml", token.strip())
    monkeypatch.setattr(kubernetes, "_api_client", partial(new_client_from_config, str(path)))
    selector = f"app.kubernetes.io/instance={name},app.kubernetes.io/component=agent"
    pods = AgentPods.find(KubernetesConfig(), {"EVERSTEP_KUBE_PODS": selector})

    def placed():
        return [pod.metadata for pod in kubernetes.list_pods("default", selector) if pod.node_name]

    # This is what Kubernetes does to the pods of a node that has stopped reporting.
    (old,) = wait_until(placed)
    conditions = [
        {"type": "ContainersReady", "status": "True"},
        {"type": "Ready", "status": "False"},
    ]
    status = json.dumps({"status": {"phase": "Running", "conditions": conditions}})
    cluster.kubectl("patch", "pod", old.name, "--subresource=status", "-p", status)
    cluster.kubectl("delete", "pod", old.name, "--wait=false")

    lost = LostPods()
    assert pods.check((), lost, 0.0).has_lost
    commands = re.findall("`(.*)`", pods.check((), lost, FENCE_SECONDS).troubles[0])
    assert bool(commands) == needs_user
    for command in commands[0].split(" && ") if needs_user else ():
        cluster.kubectl(*shlex.split(command)[1:])
    wait_until(lambda: [each for each in placed() if each.uid != old.uid])
