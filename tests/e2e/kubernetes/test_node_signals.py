"""A job that the chart started, while its pods, its machines and the API server fail.

One job for all tests of this file: each begins and ends with both nodes at work. Machine `c` has no
node of the job at first, so what is lost is replaced there.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from everstep.elastic.run_files.job_stats import Condition, JobStats
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.status import JobStatus, job_status
from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.e2e.kubernetes.cluster import Cluster
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.integration.helm.charts import CHART, Values, merged
from tests.own_loop.jobs.paced import PACED
from tests.support.launcher import EVERSTEP, FOUR_WORKERS, ONE_PIECE, Run, run_job, wait_for

pytestmark = pytest.mark.chaos

NAMESPACE = "training"
MACHINES = ("a", "b", "c")
WHOLE = ((2,), (2,))
SILENT_SECONDS = 60.0
TOOK_OVER = '"event":"took_over"'
DECAY_STEPS = 5000
FURTHER, MAX_STEPS = 10, 2000
"""Steps after which a job surely goes on, and within which all has to happen."""
TRAINING = (Condition.STEPPING, Condition.DEGRADED)
SETTINGS = ("--ignore-daemonsets", "--delete-emptydir-data", "--force")


@dataclass(slots=True)
class Job:
    """The job run1; its files are in `run_dir`."""

    cluster: Cluster
    kubelet: Kubelet
    values: Values
    run_dir: Path
    _figures: JobStats = field(default_factory=JobStats)
    _reader: RunReader = field(init=False)

    def __post_init__(self) -> None:
        self._reader = RunReader(self.run_dir)

    def kubectl(self, *arguments: str) -> str:
        """What kubectl prints of the job's namespace."""
        return self.cluster.kubectl("-n", NAMESPACE, *arguments)

    def status(self) -> JobStatus:
        """As `everstep status` reads it."""
        for entry in self._reader.read():
            self._figures.add(entry)
        return job_status(self._figures, self._figures.last_at)

    def job_file(self) -> Path:
        """The configuration that controllers have."""
        return next(self.kubelet.files.glob("run1-controller-*-job/job.yaml"))

    def leader(self) -> str:
        """The pod of the controller that leads."""
        told = subprocess.run(
            [EVERSTEP, "status", self.job_file(), "--json"], capture_output=True, check=True
        )
        found: str = json.loads(told.stdout)["leader"]
        return found

    def wait_until(self, happened: Callable[[JobStatus], bool]) -> JobStatus:
        """Wait until the status is such; fails if the job goes on without that."""
        last = self.status().step + MAX_STEPS

        def looks() -> bool:
            now = self.status()
            assert now.step < last, now
            return happened(now)

        wait_for(self.run_dir / JOURNAL, looks, silent_seconds=SILENT_SECONDS)
        return self.status()

    def goes_on(self, degrees: tuple[tuple[int, ...], ...] = WHOLE) -> JobStatus:
        """Wait until the job committed some steps with these degrees."""
        found = self.wait_until(lambda now: now.degrees == degrees and now.condition in TRAINING)
        return self.wait_until(lambda now: now.step >= found.step + FURTHER)

    def machine(self, pod: str) -> str:
        """Where a pod runs."""
        return self.kubectl("get", "pod", pod, "-o", "jsonpath={.spec.nodeName}")


@pytest.fixture(scope="module")
def job(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Job]:
    """The job, once it trains."""
    folder = tmp_path_factory.mktemp("training")
    etcd = PrivateEtcd(folder / "etcd.log")
    asyncio.run(etcd.start())
    cluster.kubectl("create", "namespace", NAMESPACE)
    cluster.make_volumes(1)
    train = {**FOUR_WORKERS["train"], "steps": 1_000_000, "decay_steps": DECAY_STEPS}
    signals = {"watch": True, "replace_lost_pods_after_seconds": 1.0}
    values: Values = {
        "job": {**FOUR_WORKERS, "job": "run1", "train": train, "kubernetes": signals},
        "etcd": {"mode": "external", "endpoints": [etcd.endpoint]},
        "agent": {"deviceResource": "", "resources": {}},
        "controller": {"resources": {}},
        "upgradeHook": True,
    }
    kubelet = Kubelet(cluster, MACHINES, folder, everstep=PACED)
    try:
        with kubelet.serving():
            cluster.helm("-n", NAMESPACE, "install", "run1", CHART, values=values)
            found = Job(cluster, kubelet, values, folder / "run1-run" / "run")
            found.goes_on()
            yield found
            cluster.helm("-n", NAMESPACE, "uninstall", "run1", "--ignore-not-found")
    finally:
        asyncio.run(etcd.stop())


def test_a_drained_machine_costs_no_step(job: Job) -> None:
    before, machine = job.status(), job.machine("run1-agent-1")
    job.kubectl("drain", machine, *SETTINGS, "--timeout=60s")
    after = job.goes_on()
    assert job.machine("run1-agent-1") != machine
    assert after.generation > before.generation
    assert after.failures == before.failures
    assert after.time_breakdown["redo"] == before.time_breakdown["redo"]
    job.kubectl("uncordon", machine)


def test_a_machine_that_is_to_go_is_left_until_the_sign_is_gone(job: Job) -> None:
    before, machine = job.status(), job.machine("run1-agent-1")
    sign = "dgxc.nvidia.com/nvsentinel-state"
    job.kubectl("label", "node", machine, f"{sign}=quarantined")
    left = job.goes_on(((2,),))
    job.kubectl("label", "node", machine, f"{sign}-")
    after = job.goes_on()
    assert job.machine("run1-agent-1") == machine
    assert after.failures == before.failures
    assert (
        left.time_breakdown["redo"] == after.time_breakdown["redo"] == before.time_breakdown["redo"]
    )


def test_a_pod_deleted_without_grace_is_replaced(job: Job) -> None:
    before = job.status()
    job.kubectl("delete", "pod", "run1-agent-0", "--grace-period=0", "--force")
    # The journal has the failure before it has the plan without the replica.
    job.wait_until(lambda now: now.generation > before.generation)
    after = job.goes_on()
    assert after.generation > before.generation + 1
    assert len(after.failures) > len(before.failures)


def test_a_lost_machine_is_noticed_before_kubernetes_does(job: Job) -> None:
    before, machine = job.status(), job.machine("run1-agent-1")
    job.kubelet.lose(machine)
    job.goes_on(((2,),))
    state = 'jsonpath={.status.conditions[?(@.type=="Ready")].status}'
    assert job.kubectl("get", "node", machine, "-o", state) == "True", "Kubernetes knows it first"
    # Kubernetes alone never replaces the pod of a machine that it cannot ask.
    after = job.goes_on()
    assert job.machine("run1-agent-1") != machine
    assert after.generation > before.generation
    job.kubelet.restore(machine)


def test_a_node_whose_pod_cannot_be_scheduled_says_so(job: Job) -> None:
    for machine in MACHINES:
        job.kubectl("cordon", machine)
    job.kubectl("delete", "pod", "run1-agent-0", "--grace-period=0", "--force")
    (trouble,) = job.wait_until(lambda now: bool(now.pods)).pods
    assert trouble.startswith("node0: Unschedulable: 0/3 nodes are available")
    for machine in MACHINES:
        job.kubectl("uncordon", machine)
    assert job.goes_on().pods == ()


def test_another_controller_takes_the_lead(job: Job) -> None:
    leader, before, journal = job.leader(), job.status(), job.run_dir / JOURNAL
    changes = journal.read_text().count(TOOK_OVER)
    job.kubectl("delete", "pod", leader, "--grace-period=0", "--force")
    job.wait_until(lambda _: journal.read_text().count(TOOK_OVER) > changes)
    assert job.leader() != leader
    after = job.wait_until(lambda now: now.step >= before.step + FURTHER)
    assert after.generation == before.generation


def test_training_goes_on_without_the_api_server(job: Job) -> None:
    before = job.status()
    with job.cluster.api_server_stopped():
        after = job.wait_until(lambda now: now.step >= before.step + 5 * FURTHER)
    assert after.generation == before.generation


def test_a_job_is_changed_while_it_is_saved(job: Job) -> None:
    """As docs/kubernetes.md says."""
    before = job.status()
    subprocess.run([EVERSTEP, "stop", job.job_file(), "--save"], check=True)
    saved = job.status()
    assert saved.condition == "saved" and saved.checkpoint == saved.step >= before.step
    longer = merged(job.values, {"job": {"train": {"steps": 2_000_000}}})
    job.cluster.helm("-n", NAMESPACE, "upgrade", "run1", CHART, values=longer)
    job.goes_on()
    assert "steps: 2000000" in (job.run_dir / "config.yaml").read_text()


def test_the_losses_are_those_of_an_undisturbed_run(job: Job, tmp_path: Path) -> None:
    job.cluster.helm("-n", NAMESPACE, "uninstall", "run1")
    job.kubectl("wait", "--for=delete", "pods", "--all", "--timeout=180s")
    steps = Run(job.run_dir, 0, "", ()).steps
    same = f"train.steps={len(steps)}", f"train.decay_steps={DECAY_STEPS}"
    calm = run_job(tmp_path, overrides=[*same, *ONE_PIECE]).steps
    assert [each["step"] for each in steps] == list(range(len(steps)))
    for one, other in zip(steps, calm, strict=True):
        assert one["loss"] == pytest.approx(other["loss"], abs=1e-9, rel=0)
