"""A changed job file or image meets a job in the store (`--join` and `everstep upgrade`)."""

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from everstep.elastic.launch import joining, serve
from everstep.elastic.protocol import keys
from everstep.elastic.protocol.messages import PROTOCOL, Stop, StopRequested
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.store.memory import MemoryStore
from everstep.health.pod_signals import Pod
from everstep.trainer.config.file import with_overrides
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.reading.job_file import JobFile
from everstep.trainer.operations.running_job import RunningJob

upgrade = pytest.importorskip("everstep.trainer.operations.upgrade")
SETTINGS = {
    "job": "run1",
    "script": {"path": __file__, "arguments": "--lr 1e-3"},
    "train": {"batch_tolerance": 0.1},
    "store": {"kind": "etcd", "endpoints": ["127.0.0.1:1"]},
}
NEW_RATE = "script.arguments=--lr 2e-3"


def file(*overrides, **sections):
    return JobFile(Path("job.yaml"), with_overrides(SETTINGS | sections, overrides))


class Cluster:
    """A job that trains in pods with the image `old`, and answers updates with `outcome`."""

    def __init__(self, monkeypatch):
        self.store, self.outcome = MemoryStore(), ExitCode.COMPLETED
        self.requests, self.replaced, self.stops = [], [], []
        self.ending, self.pods = "saved", []
        self.config = SimpleNamespace(
            cluster=SimpleNamespace(nodes=1),
            kubernetes=SimpleNamespace(namespace="default"),
            checkpoint=SimpleNamespace(is_on=True),
            train=RunConfig.model_fields["train"].annotation.model_construct(),
        )
        self.stats = JobStats()
        for module in upgrade, serve:
            monkeypatch.setattr(module, "reached", lambda *_: nullcontext(self.store))
        monkeypatch.setattr(upgrade, "RunningJob", lambda _: self)
        monkeypatch.setattr(upgrade, "update_job", self._update)
        monkeypatch.setattr(upgrade, "request_stop", self._stop)
        monkeypatch.setattr(upgrade, "pod_images", lambda _, pods: {"pod": self.images[pods]})
        monkeypatch.setattr(upgrade, "replace_pods", lambda _, pods: self.replaced.append(pods))
        monkeypatch.setattr(upgrade, "list_pods", lambda *_: self.pods)
        self._held = keys.agent_key("run1", 0), keys.leader_key("run1")
        for key in *self._held, keys.plan_key("run1", 1):
            asyncio.run(self.store.put(key, b"pod"))
        asyncio.run(self.store.put(keys.file_key("run1"), file().shared))

    def _update(self, _job, request):
        self.requests.append(request)
        return self.outcome

    async def _stop(self, _store, _job, request):
        self.stops.append(request)
        await self.end(request, Stop(request.reason, self.ending))

    async def end(self, *messages):
        for message in messages:
            await self.store.put(keys.key_of("run1", message), keys.encode(message))
        for key in self._held:
            await self.store.delete(key)

    def upgrade(self, new, image="old", agents="agents", **options):
        self.images = {"agents": "old", "controllers": image}
        asked = upgrade.Upgrade(
            new, Path("run"), image, "default", "controllers", agents, **options
        )
        return asyncio.run(asked.run())


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    return Cluster(monkeypatch)


def test_only_changes_since_the_last_upgrade_become_an_update(cluster):
    for new in file(), file(NEW_RATE), file(NEW_RATE), file(), file(train={}):
        assert cluster.upgrade(new) == 0
    assert [(each.arguments, each.replaces_all, each.overrides) for each in cluster.requests] == [
        (("--lr", "2e-3"), True, ()),
        (("--lr", "1e-3"), True, ()),
        ((), False, ("train.batch_tolerance=0.0",)),
    ]
    assert not cluster.replaced


def test_an_upgrade_does_not_restart_a_job_whose_agents_are_taking_new_leases(cluster, monkeypatch):
    monkeypatch.setattr("everstep.elastic.launch.stored_job.LOOK_SECONDS", 0.0)
    store, agent = cluster.store, keys.agent_key("run1", 0)
    asyncio.run(store.put(keys.permit_key("run1", 0, 1), b"pod:7"))
    asyncio.run(cluster.end())
    read = store.get_prefix

    async def return_after_first_read(prefix):
        found = await read(prefix)
        for key in agent, keys.leader_key("run1"):
            await store.put(key, b"pod")
        store.get_prefix = read
        return found

    store.get_prefix = return_after_first_read
    assert cluster.upgrade(file(NEW_RATE)) == 0
    assert len(cluster.requests) == 1 and not cluster.replaced


def test_a_new_image_restarts_the_job_only_after_its_update_succeeded(cluster):
    cluster.outcome = ExitCode.FAILED
    assert cluster.upgrade(file(NEW_RATE), "new") == ExitCode.FAILED
    assert not cluster.stops and not cluster.replaced
    cluster.outcome = ExitCode.COMPLETED
    assert cluster.upgrade(file(NEW_RATE), "new") == 0
    assert len(cluster.requests) == 2 and cluster.stops[0].save
    assert cluster.replaced == ["controllers", "agents"]


def test_a_job_that_trains_with_an_older_protocol_is_left_alone(cluster):
    asyncio.run(cluster.store.put(keys.protocol_key("run1"), b"%d" % (PROTOCOL - 1)))
    with pytest.raises(ValueError, match="everstep stop --save"):
        cluster.upgrade(file(), "new")
    assert not cluster.stops and not cluster.replaced


def test_a_restart_keeps_pods_with_an_older_protocol_out(cluster):
    assert cluster.upgrade(file(), "new") == ExitCode.COMPLETED
    assert cluster.replaced == ["controllers", "agents"]
    assert asyncio.run(cluster.store.get(keys.protocol_key("run1"))) == b"%d" % PROTOCOL


@pytest.mark.parametrize(
    ("change", "saves", "problem"),
    [
        ("cluster.nodes=3", True, "cannot change cluster.nodes"),
        ("script.path=/missing/train.py", True, "has no /missing/train.py"),
        ("script.arguments=--name 'open", True, "Check the quotes"),
        (NEW_RATE, False, "saves no checkpoints"),
    ],
)
def test_a_refusal_is_sent_to_the_job_which_keeps_training(cluster, change, saves, problem):
    cluster.config.checkpoint.is_on = saves
    assert cluster.upgrade(file(change), "new") == ExitCode.REFUSED
    assert problem in cluster.requests[0].problem
    assert not cluster.stops and not cluster.replaced


def test_an_upgrade_fails_if_the_save_for_a_new_image_failed(cluster, capsys):
    cluster.ending = "interrupted"
    assert cluster.upgrade(file(), "new") == ExitCode.FAILED
    assert "may repeat the steps" in capsys.readouterr().err
    assert cluster.replaced == ["controllers", "agents"]


def test_an_upgrade_restarts_a_failed_job_with_the_new_file(cluster):
    asyncio.run(cluster.end(Stop("out of memory", "failed")))
    new = file("cluster.nodes=3")
    assert cluster.upgrade(new) == 0
    assert cluster.replaced == ["controllers", "agents"]
    assert new.as_started(print) == new


@pytest.mark.parametrize("checksum", ["changed", None])
def test_only_new_manifests_or_helm_start_a_stopped_job(cluster, monkeypatch, checksum):
    assert cluster.upgrade(file(), checksum="first") == 0
    cluster.store = MemoryStore()
    monkeypatch.setattr(upgrade, "RunningJob", RunningJob)
    assert cluster.upgrade(file(), checksum="first") == 0
    assert not cluster.replaced
    assert cluster.upgrade(file(), checksum=checksum) == 0
    assert cluster.replaced == ["controllers", "agents"]


def test_an_upgrade_says_that_it_cannot_restart_an_indexed_job(cluster, capsys):
    asyncio.run(cluster.end(Stop("out of memory", "failed")))
    assert cluster.upgrade(file(), agents=None) == 0
    assert cluster.replaced == ["controllers"]
    assert "delete it and upgrade again" in capsys.readouterr().out


def test_a_new_image_need_not_have_a_script_that_the_agents_mount(cluster):
    mounted = file("script.path=/missing/train.py")
    asyncio.run(cluster.store.put(keys.file_key("run1"), mounted.shared))
    assert cluster.upgrade(mounted, "new", is_script_mounted=True) == 0


def test_a_new_image_is_refused_while_a_node_has_no_machine(cluster):
    cluster.config.cluster.nodes = 2
    assert cluster.upgrade(file(), "new") == ExitCode.REFUSED
    assert "waiting for node1" in cluster.requests[0].problem and not cluster.stops
    status = {"containerStatuses": [{"state": {"waiting": {"reason": "ImagePullBackOff"}}}]}
    cluster.pods = [msgspec.convert({"metadata": {"name": "run1-agent-1"}, "status": status}, Pod)]
    assert cluster.upgrade(file(), "new") == 0


def test_a_new_image_after_a_lost_gpu_needs_fallback_pods(cluster, monkeypatch):
    cluster.stats.lost["node0/gpu1"] = None
    monkeypatch.setenv("EVERSTEP_KUBE_PODS", "agents")
    monkeypatch.setenv("EVERSTEP_KUBE_GPU_RESOURCE", "nvidia.com/gpu")
    assert cluster.upgrade(file(), "new") == ExitCode.REFUSED
    assert "minGpusPerNode" in cluster.requests[0].problem and not cluster.stops
    monkeypatch.setenv("EVERSTEP_KUBE_MIN_GPUS", "7")
    assert cluster.upgrade(file(), "new") == 0


def test_a_process_with_an_invalid_file_joins_with_the_running_settings(cluster):
    edited = file("script.arguments=--name 'open", "metrics.port=9400")
    assert edited.as_started(print) == file("metrics.port=9400")


@pytest.mark.parametrize("outcome", ["saved", "interrupted"])
def test_a_preempted_job_resumes_and_releases_its_idle_processes(cluster, outcome):
    async def resume():
        await cluster.end(Stop("all nodes drain", outcome))
        idle = joining.until_resumed(cluster.store, "run1")
        new = joining.started_file(cluster.store, "run1", file().shared, print)
        return await asyncio.wait_for(asyncio.gather(idle, new), 60)

    assert asyncio.run(resume()) == [None, None]


def test_a_new_process_does_not_resume_a_job_that_a_user_stopped(cluster):
    asyncio.run(cluster.end(StopRequested("", save=True, by_user=True), Stop("", "saved")))
    assert file(NEW_RATE).as_started(print) == file()


def test_an_install_with_new_flags_replaces_the_job_that_an_uninstall_left(cluster):
    asyncio.run(cluster.end())
    assert file().as_started(print) == file()
    assert asyncio.run(cluster.store.get(keys.plan_key("run1", 1)))
    assert file(NEW_RATE).as_started(print) == file(NEW_RATE)
    assert not asyncio.run(cluster.store.get(keys.plan_key("run1", 1)))
