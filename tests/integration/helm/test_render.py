"""The chart renders what Kubernetes takes and everstep reads, and refuses what cannot work."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from charts import (
    CHART,
    DRY_RUN,
    EXAMPLES,
    HERE,
    RDMA,
    SMALL,
    VERSIONS,
    Values,
    example,
    find,
    merged,
    objects,
    pods,
    render,
    validate,
)

from deploy.chart import readme, rules, schema
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.store.etcd_services import VARIABLE, member_services
from everstep.trainer.config.file import load
from everstep.trainer.config.script import Script
from everstep.trainer.config.short_job import load_as_written
from everstep.trainer.launch.reading.flags import Flags, job_settings
from tests.e2e.kubernetes.programs import CommandFailed, run

WORKLOADS = ("statefulset", "job", "jobset")
REWRITE = os.environ.get("EVERSTEP_REWRITE") == "1"
OPERATOR = {"monitoring": {"operator": "always", "dashboards": True}}


@pytest.mark.parametrize("workload", WORKLOADS)
@pytest.mark.parametrize("name", sorted(set(EXAMPLES) - set(RDMA)))
def test_all_versions_of_kubernetes_take_all_objects(name: str, workload: str) -> None:
    values = merged(example(name), {"agent": {"workload": workload}, **OPERATOR})
    found = objects(values)
    assert {"PodMonitor", "PrometheusRule"} <= {each["kind"] for each in found}
    for version in reversed(VERSIONS):
        if version < "1.30":
            # This renderer assumes the newest version. For older ones, the chart omits the hook.
            for container in (each for pod in pods(found) for each in pod["containers"]):
                if container["name"] == "etcd":
                    del container["lifecycle"]
        for each in found:
            validate(each, version)


@pytest.mark.parametrize("name", sorted(set(EXAMPLES) - set(RDMA)))
def test_examples_are_rendered_as_they_are_kept(name: str) -> None:
    """EVERSTEP_REWRITE=1 writes them anew; read the difference."""
    kept = HERE / "golden" / f"{name}.yaml"
    rendered = render(example(name))
    text = "".join(f"# {path}\n{rendered[path].strip()}\n" for path in sorted(rendered))
    if REWRITE:
        kept.write_text(text)
    assert kept.read_text() == text


@pytest.mark.parametrize("name", EXAMPLES)
def test_everstep_reads_the_configuration_that_the_chart_writes(name: str, tmp_path: Path) -> None:
    values = example(name)
    written = find(objects(values), "ConfigMap", "-job")["data"]["job.yaml"]
    (tmp_path / "job.yaml").write_text(written)
    config = load_as_written(tmp_path / "job.yaml")
    assert config.job == "run1"
    assert config.store.kind == "etcd" and config.store.endpoints
    assert config.script.path == values["script"]


@pytest.mark.parametrize(
    "saves", [{"location": "/save", "every_steps": 9}, {"every_seconds": None}]
)
def test_the_job_file_of_a_dry_run_passes_through_the_chart(saves: Values, tmp_path: Path) -> None:
    sections = {
        "script": {"world_size": 16},
        "parallel": {"tensor": 2, "pipeline": 1, "replicas": 8},
        "megatron": {"state_bytes": 840 * 10**9, "load": {"folder": "/old", "step": 2_000_000}},
        "train": {"steps": 10**7, "global_batch_size": 8, "micro_batch_size": 1, "seq_length": 8},
        "checkpoint": saves,
    }
    script = Script("/code/pretrain_gpt.py", ("--lr", "1e-4", "--train-iters", "10000000"), 16)
    job = job_settings(script, Flags(sections, [], (), ()))
    job["cluster"] = {"nodes": 2, "devices_per_node": 8}
    (tmp_path / "given.yaml").write_text(yaml.safe_dump(job))
    found = objects({"job": yaml.safe_load(yaml.safe_dump(job))})
    (tmp_path / "job.yaml").write_text(find(found, "ConfigMap", "-job")["data"]["job.yaml"])
    given, written = (load(tmp_path / name, ()) for name in ("given.yaml", "job.yaml"))
    for section in ("script", "megatron", "train", "checkpoint", "health"):
        assert getattr(written, section) == getattr(given, section)
    agent = find(found, "StatefulSet", "-agent")["spec"]["template"]["spec"]
    assert agent["terminationGracePeriodSeconds"] > given.checkpoint.grace_seconds


def test_the_job_file_of_an_earlier_dry_run_passes_through_the_chart(tmp_path: Path) -> None:
    ignored = {
        "script": {"loop": "megatron", "fallback": False},
        "model": {"provider": "__main__:model"},
        "data": {"kind": "script"},
        "megatron": {"why_no_skips": "it is old", "guests": {"why_same_stages": "it is old"}},
        "checkpoint": {"retry_after_failure": False},
    }
    found = objects(merged(DRY_RUN, {"job": ignored}))
    (tmp_path / "job.yaml").write_text(find(found, "ConfigMap", "-job")["data"]["job.yaml"])
    assert load(tmp_path / "job.yaml", ()).train.steps == 10000


@pytest.mark.parametrize("workload", WORKLOADS)
def test_each_pod_is_restricted(workload: str) -> None:
    """As Pod Security says it; the API server of the tests has no such admission."""
    for name in set(EXAMPLES) - set(RDMA):
        values = merged(example(name), {"agent": {"workload": workload}})
        for spec in pods(objects(values)):
            whole = spec["securityContext"]
            assert whole["runAsNonRoot"] and whole["runAsUser"] == 10001
            assert whole["seccompProfile"] == {"type": "RuntimeDefault"}
            assert not spec.get("hostNetwork")
            uses_api = spec["containers"][0]["name"] in ("controller", "upgrade", "etcd-setup")
            assert spec["automountServiceAccountToken"] is uses_api
            volumes = {each["name"]: each for each in spec["volumes"]} if "volumes" in spec else {}
            assert not any("hostPath" in each for each in volumes.values())
            for container in spec["containers"]:
                assert container["securityContext"] == {
                    "allowPrivilegeEscalation": False,
                    "readOnlyRootFilesystem": True,
                    "capabilities": {"drop": ["ALL"]},
                }


def test_a_pod_may_take_as_long_to_end_as_its_agent_to_hand_over() -> None:
    for values, seconds in (
        (example("values-h100"), HealthConfig().drain_timeout_seconds),
        (example("values-spot"), 90.0),
    ):
        (spec,) = [
            spec
            for spec in pods(objects(values))
            if any(each["name"] == "agent" for each in spec["containers"])
        ]
        assert spec["terminationGracePeriodSeconds"] == seconds + 30


def test_some_agents_may_be_evicted_whatever_makes_their_pods() -> None:
    for workload, limit in (("statefulset", {"maxUnavailable": 4}), ("job", {"minAvailable": 13})):
        found = objects(merged(example("values-spot"), {"agent": {"workload": workload}}))
        spec = find(found, "PodDisruptionBudget", "-agent")["spec"]
        assert limit.items() <= spec.items()


def test_what_users_add_is_in_all_pods_of_everstep() -> None:
    env = {"name": "NCCL_DEBUG", "value": "INFO"}
    volume = {"name": "disk", "emptyDir": {}}
    mount = {"name": "disk", "mountPath": "/disk"}
    added = {"env": [env], "volumes": [volume], "volumeMounts": [mount]}
    found = pods(objects(merged(SMALL, {"pods": added})))
    ours = [each for each in found if not each["containers"][0]["name"].startswith("etcd")]
    assert len(ours) == 4
    for spec in ours:
        (container,) = spec["containers"]
        assert env in container["env"] and mount in container["volumeMounts"]
        assert volume in spec["volumes"]


@pytest.mark.parametrize("name", ["antiAffinity", "apart"])
def test_anti_affinity_is_turned_off_under_either_name(name: str) -> None:
    values = example("values-spot")
    assert "podAntiAffinity" in render(values)["agents.yaml"]
    assert "podAntiAffinity" not in render(merged(values, {"agent": {name: False}}))["agents.yaml"]


def test_each_port_says_its_protocol() -> None:
    """Helm applies on the server's side, and old API servers refuse list items without it."""
    for name in EXAMPLES:
        for spec in pods(objects(example(name))):
            ports = [port for each in spec["containers"] for port in each.get("ports", ())]
            assert all(port["protocol"] == "TCP" for port in ports)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"agnet": {}}, "agnet"),
        ({"job": {"train": {"stepz": 3}}}, "stepz"),
        ({"job": {"store": {"password": "secret"}}}, "store"),
        ({"job": {"cluster": {"nodes": 0}}}, "nodes"),
        ({"etcd": {"mode": "own"}}, "mode"),
        (
            {"job": {"cluster": {"nodes": 3}}},
            r"needs 4 GPUs \(tensor 2 x pipeline 1 x replicas 2, plus 0 spares\), but job.cluster "
            r"has 6 \(3 nodes x 2 GPUs\). Change job.parallel or job.cluster",
        ),
        (
            {"runDirectory": {"accessMode": "ReadWriteOnce"}},
            "controller.replicas is 2, but a ReadWriteOnce volume serves only one controller",
        ),
        (
            {
                "job": {"kubernetes": {"replace_lost_pods_after_seconds": 60}},
                "controller": {"apiAccess": False},
            },
            "set controller.apiAccess to true",
        ),
        ({"controller": {"apiAccess": False}}, "Name your own Secret in etcd.tlsSecret"),
        ({"agent": {"pods": 99}}, "agent.pods is 99, .* raise job.parallel.max_replicas"),
        ({"agent": {"pods": 1, "workload": "job"}}, "a job workload has a fixed number of pods"),
        ({"etcd": {"mode": "external"}}, "host:port of each etcd member, or set etcd.mode"),
        (
            {"etcd": {"mode": "external", "endpoints": ["a:1"], "user": "u"}},
            "etcd.user is u, but etcd.authSecret is not set",
        ),
    ],
)
def test_what_cannot_work_is_refused_with_the_remedy(changes: Any, message: str) -> None:
    with pytest.raises(CommandFailed, match=message):
        render(merged(DRY_RUN, changes))


def test_a_release_name_with_a_dot_is_refused() -> None:
    with pytest.raises(CommandFailed, match="Choose a name such as llama-3-1"):
        render(SMALL, "llama-3.1")


def test_the_manuals_values_for_nvl72_claim_the_channel_of_its_compute_domain() -> None:
    page = CHART.parents[1] / "docs/kubernetes.md"
    section = page.read_text().partition("## NVL72")[2]
    domain, values = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)[:2])
    agents = find(objects(example("values-megatron") | values), "StatefulSet", "-agent")
    validate(agents, "1.34")
    (pod,) = pods([agents])
    (claim,), resources = pod["resourceClaims"], pod["containers"][0]["resources"]
    template = domain["spec"]["channel"]["resourceClaimTemplate"]
    assert claim["resourceClaimTemplateName"] == template["name"]
    assert resources["claims"] == [{"name": claim["name"]}]
    assert resources["limits"]["nvidia.com/gpu"] == 8


def test_a_job_with_a_range_gets_further_pods_and_keeps_its_configuration() -> None:
    ranged = merged(DRY_RUN, {"job": {"parallel": {"max_replicas": 4}}, "upgradeHook": False})
    more = 4
    before, after = objects(ranged), objects(merged(ranged, {"agent": {"pods": more}}))
    (changed,) = (each for each in after if each not in before and each["kind"] != "Role")
    assert (changed["kind"], changed["spec"]["replicas"]) == ("StatefulSet", more)


def test_one_controller_serves_a_volume_of_one_node() -> None:
    changes = {"controller": {"replicas": 1}, "runDirectory": {"accessMode": "ReadWriteOnce"}}
    found = objects(merged(SMALL, changes))
    assert find(found, "Deployment", "-controller")["spec"]["strategy"] == {"type": "Recreate"}


def test_schema_and_readme_are_what_the_program_says() -> None:
    """python -m deploy.chart"""
    import json

    assert json.loads((CHART / "values.schema.json").read_text()) == schema()
    assert (CHART / "README.md").read_text() == readme()
    assert (CHART / "files/rules.yml").read_text() == rules()


def test_the_linter_finds_nothing() -> None:
    report = run("helm", "lint", "--strict", CHART, "--values=-", input=yaml.safe_dump(SMALL))
    assert "0 chart(s) failed" in report


def test_a_secret_is_only_named() -> None:
    etcd = {"mode": "external", "endpoints": ["a:1"], "user": "u", "authSecret": "etcd-login"}
    rendered = "".join(render(merged(SMALL, {"etcd": etcd})).values())
    assert re.search(r"secretKeyRef:\s+name: etcd-login\s+key: password", rendered)
    assert yaml.safe_load(render(merged(SMALL, {"etcd": etcd}))["job-config.yaml"])


def test_clients_reach_each_member_of_etcd_through_the_headless_service() -> None:
    found = objects(SMALL)
    job = yaml.safe_load(find(found, "ConfigMap", "-job")["data"]["job.yaml"])
    assert job["store"]["endpoints"] == ["run1-etcd-ready.prod.svc:2379"]
    assert find(found, "Service", "-etcd-ready")["spec"]["clusterIP"] == "None"


def test_every_pod_knows_a_service_with_a_fixed_address_for_each_member(monkeypatch) -> None:
    found = objects(example("values-megatron"))
    job = yaml.safe_load(find(found, "ConfigMap", "-job")["data"]["job.yaml"])
    for number in range(3):
        spec = find(found, "Service", f"-etcd-{number}")["spec"]
        assert spec["publishNotReadyAddresses"] and "clusterIP" not in spec
        assert [*spec["selector"].values()] == [f"run1-etcd-{number}"]
    for container in (each for pod in pods(found) for each in pod["containers"]):
        assert container["terminationMessagePolicy"] == "FallbackToLogsOnError"
        if container["name"] == "etcd-setup":
            continue
        variables = {each["name"]: each.get("value") for each in container["env"]}
        if container["name"] == "etcd":
            assert variables["NO_PROXY"] == "*"
            continue
        monkeypatch.setenv(VARIABLE, variables[VARIABLE])
        services = member_services(job["store"]["endpoints"])
        assert services == tuple(f"run1-etcd-{number}.prod.svc:2379" for number in range(3))


ETCD_PODS = [f"run1-etcd-{number}" for number in range(3)]
JOB = {"agent": {"workload": "job"}}


@pytest.mark.parametrize(
    ("changes", "names"),
    [
        ({"nodes": 2}, [["run1-agent-0", "run1-agent-1", *ETCD_PODS]]),
        (JOB, [ETCD_PODS]),
        (JOB | {"etcd": {"mode": "external", "endpoints": ["a:1"]}}, []),
        (JOB | {"job": {"kubernetes": {"replace_lost_pods_after_seconds": 60}}}, ["any"]),
    ],
)
def test_controllers_may_delete_other_pods_than_the_releases_only_if_asked(changes, names) -> None:
    rules = find(objects(example("values-megatron") | changes), "Role", "-controller")["rules"]
    assert [it.get("resourceNames", "any") for it in rules if "delete" in it["verbs"]] == names


def test_min_gpus_per_node_lets_the_controllers_create_fallback_pods():
    found = objects(example("values-megatron") | {"minGpusPerNode": 7})
    rule = {"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "delete", "create"]}
    assert rule in find(found, "Role", "-controller")["rules"]
    pod = find(found, "Deployment", "-controller")["spec"]["template"]["spec"]
    assert {"name": "EVERSTEP_KUBE_MIN_GPUS", "value": "7"} in pod["containers"][0]["env"]
