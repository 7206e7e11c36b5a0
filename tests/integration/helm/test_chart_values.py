"""The script's arguments reach the job file, and no value is silently ignored."""

from __future__ import annotations

import pytest
import yaml
from charts import CHART, EXAMPLES, SMALL, Values, example, find, merged, objects, render

from everstep.trainer.config.short_job import is_short, short_job
from tests.e2e.kubernetes.programs import CommandFailed

MEGATRON = example("values-megatron")


def warnings(values: Values) -> list[str]:
    return [line for line in render(values)["NOTES.txt"].splitlines() if line.startswith("WARNING")]


def container(**fields: object) -> Values:
    return {"agent": {"podTemplate": {"spec": {"containers": [{"name": "agent", **fields}]}}}}


def test_the_manual_begins_with_the_megatron_example() -> None:
    page = (CHART.parents[1] / "docs" / "kubernetes.md").read_text()
    assert yaml.safe_load(page.split("```")[1].removeprefix("yaml")) == MEGATRON


def test_everstep_reads_the_script_and_its_arguments() -> None:
    settings = yaml.safe_load(find(objects(MEGATRON), "ConfigMap", "-job")["data"]["job.yaml"])
    assert is_short(settings)
    script = short_job(settings, "job.yaml").script
    assert [script.path, *script.arguments] == [MEGATRON["script"], *MEGATRON["args"].split()]


@pytest.mark.parametrize("job", [{"script": {"numa_binding": "node"}}, {"train": {"steps": 5}}])
def test_settings_in_job_are_added_to_the_script(job: Values) -> None:
    found = objects(merged(MEGATRON, {"job": job}))
    settings = yaml.safe_load(find(found, "ConfigMap", "-job")["data"]["job.yaml"])
    assert is_short(settings) and settings == merged(settings, job)
    assert short_job(settings, "job.yaml").script.path == MEGATRON["script"]


def test_numbers_among_the_arguments_become_strings() -> None:
    found = objects(MEGATRON | {"args": ["--train-iters", 10**7, "--lr", 1e-5, "--min-lr", "1e-6"]})
    script = yaml.safe_load(find(found, "ConfigMap", "-job")["data"]["job.yaml"])["script"]
    assert script["arguments"][1::2] == ["10000000", "0.00001", "1e-6"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"nodes": 0}, "Set nodes"),
        ({"script": ""}, "args is set, but script is not"),
        ({"script": "", "args": ""}, "Set script and args"),
        ({"job": {"cluster": {"nodes": 2}}}, "nodes is 4, but job.cluster.nodes is 2"),
        ({"job": {"script": {"path": "other.py"}}}, "Both script and job"),
        ({"volume": {"claim": "", "path": "/mnt"}}, "volume.claim is not set"),
        ({"volume": {"path": "data"}}, "volume.path"),
        ({"runDirectory": {"accessMode": "ReadWriteOnce"}}, "All pods mount volume.claim"),
        ({"agent": {"podTemplate": {"schedulerName": "volcano"}}}, "schedulerName"),
        (
            {"agent": {"podTemplate": {"metadata": {"labels": {"app.kubernetes.io/name": "a"}}}}},
            "finds its pods",
        ),
        (container(name="pytorch"), "use the name agent"),
        (merged(container(command=["run"]), {"agent": {"source": "/a"}}), "source has no effect"),
        ({"etcd": {"mode": "external", "tls": "always"}}, "etcd.tls has no effect"),
        ({"etcd": {"tlsSecret": "own", "tls": "never"}}, "etcd.tls is never"),
    ],
)
def test_a_value_that_would_be_ignored_is_rejected(changes: Values, message: str) -> None:
    with pytest.raises(CommandFailed, match=message):
        render(merged(MEGATRON, changes))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"agent": {"queue": "a"}}, "agent.queue has no effect"),
        ({"agent": {"nodeSelector": {"pool": "grace"}}}, "Set controller.nodeSelector"),
        ({"agent": {"hostNetwork": True}}, "networkPolicy.enabled has no effect"),
        ({"runDirectory": {"size": "2Ti"}}, "existing claim team-data"),
        ({"runDirectory": {"path": "/run"}}, "run directory is /data/everstep/run1"),
        ({"etcd": {"endpoints": ["a:1"]}}, "Set etcd.mode to external"),
        ({"etcd": {"mode": "external", "endpoints": ["a:1"], "size": "1Gi"}}, "etcd.size"),
        ({"etcd": {"authSecret": "login"}}, "without etcd.user"),
        (container(securityContext={"capabilities": {"add": ["IPC_LOCK"]}}), "only for root"),
        (container(securityContext={"runAsUser": 0}), "user 0 and the controllers as 10001"),
        (
            container(resources={"limits": {"memory": "0.5Ti"}})
            | {"job": {"megatron": {"state_bytes": 480 << 30}}},
            "limit is 0.5Ti, but each node's snapshots and saves need 600Gi",
        ),
        ({"job": {"megatron": {"state_bytes": 800 << 30}}}, "request is 896Gi, but each node's"),
    ],
)
def test_the_notes_warn_of_values_that_do_not_work(changes: Values, message: str) -> None:
    (warning,) = warnings(merged(MEGATRON, changes))
    assert message in warning


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_examples_give_no_warning(name: str) -> None:
    assert warnings(example(name)) == []


def test_a_secondary_network_gives_a_warning_until_snapshots_have_a_named_one() -> None:
    values = merged(MEGATRON, {"pods": {"annotations": {"k8s.v1.cni.cncf.io/networks": "roce"}}})
    (warning,) = warnings(values)
    assert "job.cluster.snapshot_network" in warning
    assert not warnings(merged(values, {"job": {"cluster": {"snapshot_network": "eth0"}}}))


def test_the_upgrade_hook_has_the_cloud_identity_that_mounts_the_volumes() -> None:
    identity = {"eks.amazonaws.com/role-arn": "training"}
    found = objects(merged(MEGATRON, {"pods": {"serviceAccountAnnotations": identity}}))
    assert find(found, "ServiceAccount", "-upgrade")["metadata"]["annotations"] == identity


def test_the_eks_example_needs_no_default_storage_class_and_no_large_cpu_node() -> None:
    values = example("values-efa")
    found = objects(values)
    (claim,) = find(found, "StatefulSet", "-etcd")["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["storageClassName"] == "gp2"
    for pod in (
        find(found, "Deployment", "-controller")["spec"]["template"],
        find(found, "Pod", "-status"),
    ):
        assert pod["spec"]["nodeSelector"] == values["agent"]["nodeSelector"]
        assert pod["spec"]["tolerations"] == values["agent"]["tolerations"]


@pytest.mark.parametrize(
    "args",
    [
        ">\n --data-path 0.3 web  # less than before\n 0.7 code\n",
        ">-\n # The model\n --num-layers 2\n\n # The data\n --mock-data\n",
        ">\n --lr 1\n\n # --fp16\n train.train_iters=5\n",
    ],
)
def test_a_comment_that_may_hide_arguments_is_refused(args):
    with pytest.raises(CommandFailed, match="may hide some of them"):
        render(SMALL | {"args": yaml.safe_load(args)})


def test_comments_that_hide_nothing_reach_the_job():
    args = "# The model\n--lr 1  # it's a well-known value\n  # --fp16\n--name 'a # --b' c#d\n"
    job = find(objects(SMALL | {"args": args}), "ConfigMap", "-job")["data"]["job.yaml"]
    assert yaml.safe_load(job)["script"]["arguments"] == args
