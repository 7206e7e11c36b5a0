"""The chart describes the pods that RDMA needs."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
import yaml
from charts import DRY_RUN, RDMA, Object, Values, example, find, merged, objects, pods, validate

MEGATRON = example("values-megatron")
RECIPE = yaml.safe_load("""
metadata: {labels: {team: a}}
spec:
  hostNetwork: true
  schedulerName: volcano
  affinity: null
  resourceClaims: [{name: nics, resourceClaimTemplateName: all-nics}]
  tolerations: [{operator: Exists}]
  initContainers: [{name: plugin, image: installer, securityContext: {runAsUser: 0}}]
  containers:
    - {name: daemon, image: receiver}
    - name: agent
      securityContext: {privileged: true, readOnlyRootFilesystem: false, capabilities: {drop: []}}
      envFrom: [{configMapRef: {name: nccl}}]
      env: [{name: EVERSTEP_HOST, value: node}, {name: NCCL_BUFFSIZE, value: "8388608"}]
      resources: {claims: [{name: nics}]}
      volumeMounts: [{name: scratch, mountPath: /cache}]
  volumes: [{name: scratch, hostPath: {path: /nvme}}]
""")


def pod(found: list[Object], container: str = "agent") -> Object:
    return next(each for each in pods(found) if each["containers"][0]["name"] == container)


@pytest.mark.parametrize("network", [None, "net1"])
def test_an_agent_takes_its_pods_address_unless_a_network_is_named(network: str | None) -> None:
    agent = pod(objects(merged(MEGATRON, {"job": {"cluster": {"network": network}}})))
    names = {variable["name"] for variable in agent["containers"][0]["env"]}
    assert ("EVERSTEP_HOST" in names) == (network is None)


@pytest.mark.parametrize("workload", ["statefulset", "job", "jobset"])
def test_a_pod_template_is_merged_into_the_agents(workload: str) -> None:
    # The recipe's host network would otherwise change how the pods learn of etcd's TLS.
    values = merged(MEGATRON, {"agent": {"workload": workload}, "etcd": {"tls": "always"}})
    before = pod(objects(values))
    found = objects(merged(values, {"agent": {"podTemplate": RECIPE}}))
    for each in found:
        validate(each, "1.34")
    spec = pod(found)
    (default,), (agent, sidecar) = before["containers"], spec["containers"]
    assert sidecar == {"name": "daemon", "image": "receiver"}
    assert spec["initContainers"][0]["securityContext"] == {"runAsUser": 0, "runAsNonRoot": False}
    assert (spec["schedulerName"], spec["dnsPolicy"]) == ("volcano", "ClusterFirstWithHostNet")
    assert "affinity" not in spec
    assert spec["tolerations"] == [*before["tolerations"], {"operator": "Exists"}]
    assert [each for each in spec["volumes"] if each["name"] == "scratch"] == RECIPE["spec"][
        "volumes"
    ]
    given = RECIPE["spec"]["containers"][1]
    assert agent["securityContext"] == given["securityContext"]
    assert agent["envFrom"] == given["envFrom"]
    assert agent["env"] == [given["env"][0], *default["env"][1:], given["env"][1]]
    assert agent["resources"] == default["resources"] | given["resources"]
    assert {"/tmp", "/cache"} <= {each["mountPath"] for each in agent["volumeMounts"]}
    assert agent["args"] == default["args"]


def test_the_controllers_have_their_own_pod_template() -> None:
    template = {"metadata": {"labels": {"team": "a"}}}
    before = objects(MEGATRON)
    find(before, "Deployment", "-controller")["spec"]["template"]["metadata"]["labels"]["team"] = (
        "a"
    )
    after = objects(merged(MEGATRON, {"controller": {"podTemplate": template}}))
    for key in ("Deployment", "-controller"), ("StatefulSet", "-agent"):
        assert find(after, *key) == find(before, *key)


@pytest.mark.parametrize("name", RDMA)
def test_the_rdma_examples_can_lock_memory(name: str) -> None:
    found = objects(example(name))
    validate(find(found, "StatefulSet", "-agent"), "1.28")
    assert pod(found)["containers"][0]["securityContext"]["capabilities"]["add"] == ["IPC_LOCK"]
    for container, user in ("agent", 0), ("controller", 0), ("etcd", 10001):
        security = pod(found, container)["securityContext"]
        assert (security["runAsUser"], security["runAsNonRoot"]) == (user, user != 0)


def test_the_agent_replaces_the_shell_that_sourced_the_script(tmp_path: Path) -> None:
    script, program = tmp_path / "nccl env.sh", tmp_path / "everstep"
    program.write_text('#!/bin/sh\necho $PPID $NCCL_NET "$@"')
    program.chmod(0o755)
    (default,) = pod(objects(MEGATRON))["containers"]
    (agent,) = pod(objects(merged(MEGATRON, {"agent": {"source": str(script)}})))["containers"]
    command = agent["command"] + agent["args"]

    missing = subprocess.run(command, capture_output=True, text=True, check=False)
    assert missing.returncode == 1 and f"agent.source: {script}" in missing.stderr

    script.write_text(f"declare -x NCCL_NET=${{1:-IB}} PATH={tmp_path}; set -- other")
    words = subprocess.check_output(command, text=True).split()
    assert words == [str(os.getpid()), "IB", *default["command"][1:], *default["args"]]


@pytest.mark.parametrize(
    ("values", "limit"),
    [
        (MEGATRON, None),
        (merged(MEGATRON, {"agent": {"resources": {"limits": {"memory": "1Ti"}}}}), "1Ti"),
        (DRY_RUN, "256Gi"),
        (merged(DRY_RUN, {"job": {"megatron": {"state_bytes": 200 << 30}}}), "756Gi"),
    ],
)
def test_the_memory_limit_leaves_room_for_snapshots(values: Values, limit: str | None) -> None:
    assert pod(objects(values))["containers"][0]["resources"]["limits"].get("memory") == limit


SIZES = "--num-layers 32 --hidden-size=4096 --ffn-hidden-size 16384"
"""Its 60 GiB of large matrices make 75 GiB on each of four nodes."""
LIMITED = {"name": "agent", "resources": {"limits": {"memory": "0.1Ti"}}}


@pytest.mark.parametrize(
    ("changes", "request_"),
    [
        ({"args": SIZES}, "139Gi"),
        ({"args": ["--num-layers", 32, *SIZES.split()[2:]]}, "139Gi"),
        ({"args": f"{SIZES}\n# --num-layers 64\n"}, "139Gi"),
        ({"args": f"{SIZES} --swiglu --num-experts 8 --moe-ffn-hidden-size 2048"}, "169Gi"),
        ({"args": f"{SIZES} --use-precision-aware-optimizer"}, "89Gi"),
        ({"args": f"{SIZES} --num-experts 256"}, "896Gi"),
        ({"args": "--config model.yaml"}, "64Gi"),
        ({"job": {"megatron": {"state_bytes": 200 << 30}}}, "314Gi"),
        ({"job": {"megatron": {"snapshots": False}}}, "64Gi"),
        ({"agent": {"resources": {"requests": {"memory": "8Gi"}}}}, "8Gi"),
        ({"agent": {"resources": {"limits": {"memory": "100G"}}}}, "100G"),
        ({"agent": {"podTemplate": {"spec": {"containers": [LIMITED]}}}}, "0.1Ti"),
    ],
)
def test_the_memory_request_includes_the_snapshots(changes: Values, request_: str) -> None:
    resources = pod(objects(merged(MEGATRON, changes)))["containers"][0]["resources"]
    assert resources["requests"]["memory"] == request_


@pytest.mark.parametrize(
    ("claim", "run_dir"),
    [
        ("", "/data/everstep/run1"),
        ("logs", "/var/lib/everstep/run"),
        ("team-data", "/var/lib/everstep/run"),
    ],
)
def test_the_volume_is_mounted_once_and_keeps_its_owners(claim: str, run_dir: str) -> None:
    found = objects(merged(MEGATRON, {"runDirectory": {"existingClaim": claim}}))
    assert "PersistentVolumeClaim" not in {each["kind"] for each in found}
    for spec in pod(found), pod(found, "controller"):
        source = {"claimName": "team-data"}
        (volume,) = (
            each for each in spec["volumes"] if each.get("persistentVolumeClaim") == source
        )
        (container,) = spec["containers"]
        assert {"name": volume["name"], "mountPath": "/data"} in container["volumeMounts"]
        assert run_dir in " ".join(container["args"])
        assert "fsGroup" not in spec["securityContext"]
