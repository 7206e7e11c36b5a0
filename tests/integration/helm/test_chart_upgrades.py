"""What the chart renders for an upgrade, also for a job that the released chart installed."""

import json
import subprocess

import pytest
import yaml
from charts import CHART, example, merged, objects, pods

from everstep.elastic.store.etcd_services import VARIABLE
from tests.e2e.kubernetes.programs import run


@pytest.mark.parametrize("workload", ["statefulset", "job", "jobset"])
def test_released_values_keep_their_objects_agents_and_settings(workload, tmp_path):
    packed = tmp_path / "everstep.tgz"
    pack = ["git", "archive", f"--output={packed}", "1b928f8:helm"]
    if subprocess.run(pack, cwd=CHART.parents[1], check=False).returncode:
        pytest.skip("this checkout lacks the commit 1b928f8")
    agent = {"workload": workload, "hostNetwork": True}
    values = json.dumps(merged(example("values-local-cpu"), {"agent": agent}))
    # The version is in the labels of all objects and pods, and in the default image.
    run("helm", "package", CHART, "--version=0.4.0", "--app-version=0.4.0", "-d", tmp_path)
    charts = packed, tmp_path / "everstep-0.4.0.tgz"
    texts = [run("helm", "template", "run1", it, "-f-", input=values) for it in charts]
    old, new = (
        {(it["kind"], it["metadata"]["name"]): it for it in yaml.safe_load_all(text) if it}
        for text in texts
    )
    added = {("Service", f"run1-etcd-{number}") for number in range(3)}
    assert new.keys() == old.keys() | added
    # An older image ignores these two.
    for pod in pods(list(new.values())):
        for container in pod["containers"]:
            del container["terminationMessagePolicy"]
            container["env"] = [it for it in container["env"] if it["name"] != VARIABLE]
    # Only the rule that fails a Job is new. A Job is replaced anyway for each new version's labels.
    for key in new.keys() & {("Job", "run1-agent"), ("JobSet", "run1-agent")}:
        spec = new[key]["spec"]
        spec = spec["replicatedJobs"][0]["template"]["spec"] if workload == "jobset" else spec
        rule = spec["podFailurePolicy"]["rules"].pop()
        # The values may name an older image, where one node's trouble gives these codes.
        assert rule["action"] == "FailJob" and not {1, 2, 5} & {*rule["onExitCodes"]["values"]}
        for each in (old, new):
            del each[key]["metadata"]["annotations"]["everstep/pods"]
    changed = {key for key in old if old[key] != new[key]}
    assert changed <= {("Deployment", "run1-controller"), ("StatefulSet", "run1-etcd")}
    assert "--client-cert-auth" not in texts[1] and "installed without TLS" in texts[1]


@pytest.mark.parametrize("has_tls", [False, True])
def test_pods_of_the_last_release_get_the_same_job_file(has_tls, tmp_path):
    packed = tmp_path / "everstep.tgz"
    pack = ["git", "archive", f"--output={packed}", "5db56e1:helm"]
    if subprocess.run(pack, cwd=CHART.parents[1], check=False).returncode:
        pytest.skip("this checkout lacks the commit 5db56e1")
    values = json.dumps(merged(example("values-megatron"), {"agent": {"hostNetwork": has_tls}}))
    only = "--show-only=templates/job-config.yaml"
    texts = (
        run("helm", "template", "run1", it, only, "-f-", input=values) for it in (packed, CHART)
    )
    old, new = (yaml.safe_load(text)["data"] for text in texts)
    assert new == old


def hook_arguments(**changes):
    found = pods(objects(merged(example("values-megatron"), changes)))
    return next(it["args"] for pod in found for it in pod["containers"] if it["name"] == "upgrade")


@pytest.mark.parametrize(
    ("path", "has_script"), [("/code/", True), ("/code/a.py", True), ("/co", False)]
)
def test_the_hook_learns_whether_the_agents_mount_the_script(path, has_script):
    container = {"name": "agent", "volumeMounts": [{"name": "scratch", "mountPath": path}]}
    agent = {"podTemplate": {"spec": {"containers": [container]}}}
    assert ("--mounted-script" in hook_arguments(script="/code/a.py", agent=agent)) == has_script


def test_the_checksum_of_the_manifests_changes_only_with_the_values():
    assert hook_arguments() == hook_arguments() != hook_arguments(args="--lr 1")
