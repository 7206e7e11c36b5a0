"""What Kubernetes shows for a job that is refused, preempted, stopped or halted.

The tests share a release with one emulated GPU, and run in order. The cluster has no controller of
JobSets or TrainJobs, so the Job that they would create is applied directly.
"""

import asyncio
import json
import shlex
from pathlib import Path
from urllib.request import urlopen

import pytest
import yaml

from everstep.elastic.run_files.not_started import why_not_started
from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.e2e.kubernetes.drivers import gpus_of
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.kubernetes.megatron_job import EXAMPLE, INSTALL, TIMEOUT, UPGRADE
from tests.e2e.kubernetes.programs import CommandFailed
from tests.e2e.kubernetes.release import FIRST_VALUES, Release
from tests.emulator import ROOT
from tests.gpu.conftest import _gpus  # noqa: F401

STOP = "kubectl exec deploy/run1-controller -- everstep stop /etc/everstep/job.yaml --save"
ARGS = f"""{shlex.join(EXAMPLE)} --num-layers 1 --micro-batch-size 1 --global-batch-size 1
    --tensor-model-parallel-size 1 --train-iters 100000 --lr-decay-style constant"""
SAVES = "--save /data/checkpoints --load /data/checkpoints --save-interval 100000"
VALUES = FIRST_VALUES | {
    "nodes": 1,
    "gpusPerNode": 1,
    "script": str(Path(__file__).with_name("pretrain_paced.py")),
    "args": f"{ARGS} {SAVES} --wieght-decay 0.1",
    "agent": {"workload": "job"},
    "controller": {"replicas": 1},
    "job": {},
}


@pytest.fixture(scope="module")
def job(cluster, tmp_path_factory):
    cluster.make_volumes(2)
    cluster.make_claim(VALUES["volume"]["claim"])
    files = tmp_path_factory.mktemp("failed")
    etcd = PrivateEtcd(files / "etcd.log")
    asyncio.run(etcd.start())
    values = VALUES | {"etcd": {"mode": "external", "endpoints": [etcd.endpoint]}}
    try:
        with Kubelet(cluster, ("a", "b"), files, gpus=1, environment=gpus_of).serving() as kubelet:
            yield Release(cluster, kubelet, values)
    finally:
        asyncio.run(etcd.stop())


def end_of(job, name="run1-agent"):
    """Wait for a Job to end, and return how it did and the sorted exit codes of its pods."""
    kubectl = job.cluster.kubectl
    # A Job gets one of these conditions first, and the final one when its pods have ended.
    finals = {"FailureTarget": "Failed", "SuccessCriteriaMet": "Complete"}
    first = "jsonpath={.status.conditions[?(@.status=='True')].type}"
    job.wait_until(lambda: kubectl("get", "job", name, "-o", first))
    final = finals[kubectl("get", "job", name, "-o", first).split()[0]]
    kubectl("wait", f"--for=condition={final}", "job", name, TIMEOUT)
    codes = kubectl("get", "pods", f"-ljob-name={name}", "-o", "jsonpath={..terminated.exitCode}")
    return final, sorted(map(int, codes.split()))


def start_again(job):
    job.run("kubectl delete job run1-agent")
    job.run(UPGRADE)
    job.wait_for_steps(1)


def test_the_status_says_why_no_pod_is_scheduled(job):
    for node in job.kubelet.nodes:
        job.kubelet.set_gpus(node, 0)
    job.run(INSTALL)
    job.wait_until(lambda: "Insufficient nvidia.com/gpu" in why_not_started(job.run_dir))
    status = job.printed_status()
    assert status["attention"]["urgency"] == "now" and "Insufficient" in json.dumps(status)


def test_a_misspelled_flag_fails_the_job_after_three_pods(job):
    for node in job.kubelet.nodes:
        job.kubelet.set_gpus(node, 1)
    assert end_of(job) == ("Failed", [2, 2, 3])
    job.wait_until(lambda: "--wieght-decay" in why_not_started(job.run_dir))
    (controller,) = job.kubelet.containers("run1-controller")
    with urlopen(f"http://{controller.address}:9400/metrics") as page:
        assert 'everstep_waiting_for_agents{problem="The job was refused' in page.read().decode()


def test_the_job_trains_once_the_flag_is_corrected(job):
    job.values["args"] = f"{ARGS} {SAVES}"
    start_again(job)
    assert not why_not_started(job.run_dir)


@pytest.mark.chaos
def test_a_job_that_is_suspended_as_by_kueue_resumes(job):
    patch = "patch", "job", "run1-agent", "-p"
    job.cluster.kubectl(*patch, json.dumps({"spec": {"suspend": True}}))
    job.wait_until(lambda: not job.kubelet.containers("run1-agent"))
    committed = len(job.steps())
    job.cluster.kubectl(*patch, json.dumps({"spec": {"suspend": False}}))
    job.wait_for_steps(1)
    assert job.entries("plan")[-1]["resume_step"] >= committed


@pytest.mark.chaos
def test_a_killed_pod_is_replaced_but_a_stopped_one_is_not(job):
    plans = len(job.entries("plan"))
    job.kubelet.containers("run1-agent")[0].kill()
    job.wait_until(lambda: len(job.entries("plan")) > plans)
    job.wait_for_steps(1)
    job.run(STOP)
    assert end_of(job) == ("Complete", [0, 137])
    start_again(job)


def test_a_bug_in_the_script_fails_the_job(job):
    (job.kubelet.files / "bug").touch()
    assert end_of(job) == ("Failed", [3])
    assert job.status().condition == "halted"
    assert "halted: " in job.kubelet.logs("run1-agent")


@pytest.mark.chaos
def test_a_halted_stateful_set_is_not_ready_and_fails_its_helm_test(job):
    job.run(STOP)
    job.values["agent"] = {"workload": "statefulset"}
    job.run(UPGRADE)
    job.wait_until(lambda: "stays until SIGTERM" in job.kubelet.logs("run1-agent-0"))
    job.cluster.kubectl("wait", "--for=condition=Ready=false", "pod/run1-agent-0", TIMEOUT)
    warnings = "events", "--for=statefulset/run1-agent", "--types=Warning"
    job.wait_until(lambda: "halted" in job.cluster.kubectl(*warnings))
    with pytest.raises(CommandFailed, match="run1-status"):
        job.run("helm test run1", TIMEOUT)
    assert "halted" in job.kubelet.logs("run1-status")


@pytest.mark.chaos
def test_the_job_of_the_manifests_fails_for_a_misspelled_flag_and_for_a_bug(job):
    job.cluster.make_claim("everstep")
    (shared := job.kubelet.files / "everstep").mkdir()
    job_set = yaml.safe_load((ROOT / "deploy/kubernetes/jobset.yaml").read_text())
    spec = job_set["spec"]["replicatedJobs"][0]["template"]["spec"]
    spec |= {"completions": 1, "parallelism": 1}
    (node,) = spec["template"]["spec"]["containers"]
    node["resources"]["limits"]["nvidia.com/gpu"] = "1"
    local = {"PET_NNODES": "1", "PET_MASTER_ADDR": "127.0.0.1"}
    node["env"] += [{"name": name, "value": value} for name, value in local.items()]
    for name, flags, code in (("typo", "--wieght-decay 0.1", 2), ("bug", "", 3)):
        script = {"path": VALUES["script"], "arguments": f"{ARGS} {flags}"}
        settings = VALUES["job"] | {"script": script, "cluster": {"nodes": 1}}
        (shared / "job.yaml").write_text(yaml.safe_dump(settings))
        spec["template"]["metadata"] = {"labels": {"jobset.sigs.k8s.io/jobset-name": name}}
        one = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec}
        job.cluster.kubectl("create", "-f-", input=json.dumps(one))
        assert end_of(job, name) == ("Failed", [code])
    assert "--wieght-decay" in why_not_started(shared / "runs/typo")
