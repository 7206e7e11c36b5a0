"""One job meets the hardware failures of Llama 3's training in turn (tests/README.md).

It has two ranks, on one of two nodes. A failure lasts until the job has trained again by itself.
Only then is the node drained and repaired, to be the spare for the next one.
"""

import os
import signal
from contextlib import ExitStack
from functools import partial

import pytest
import yaml

from benchmarks.lib import fake_nvml
from tests.e2e.torchrun.jobs import SECONDS, Job, until
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.oracle import FOCAL, words
from tests.integration.store.servers import etcd_members
from tests.megatron.support import jobs
from tests.megatron.support.mock_host import Host, run_on
from tests.megatron.support.nodes import environment
from tests.support.launcher import launch_forked

__all__ = ["environment"]

# The same two nodes fail within minutes, where a real job has thousands and hours.
SETTINGS = (*jobs.SETTINGS, jobs.EVERY_STEP, "health.quarantine_max_seconds=0.1")
CAUSES = (
    # What happens, the journal's evidence, and the GPUs that the job must leave.
    (Host.gpu_falls_off_the_bus, "XID 79", {0, 1}),
    (Host.sram_fails, "XID 95", {0, 1}),
    (Host.hbm_row_cannot_be_remapped, "remap", {0, 1}),
    (Host.gsp_hangs, "XID 119", {0, 1}),
    (Host.hbm_row_is_remapped, "XID 63", {1}),
    (Host.gpu_dies_unreported, "CUDA error", {1}),
    (Host.nic_dies, "a network port is down", {1}),
    (Host.port_loses_lanes, "below its earlier rate", {1}),
    (Host.gpu_overheats, "temperature limit", {1}),
    (Host.ssd_fails, "read-only", {0, 1}),
    (Host.pcie_board_fails, "XID 79", {0, 1}),
    (Host.memory_page_fails, "SIGBUS", set()),
)


class Cluster(ExitStack):
    """etcd, a controller, and the agents of two mock hosts."""

    def __init__(self, folder):
        super().__init__()
        self.job = Job(folder)
        self.hosts = {}
        self.probes_before_boot = {}
        self._agents = {}
        self._library = fake_nvml.build(folder)

    def start(self):
        flags = words(*jobs.TINY, "--train-iters 100000 --eval-interval 100000")
        script = {"path": str(FOCAL), "arguments": flags}
        cluster = {"nodes": 2, "devices_per_node": 2, "spare_devices": 2}
        self.job.config.write_text(yaml.safe_dump({"script": script, "cluster": cluster}))
        (self._etcd,) = self.enter_context(etcd_members(self.job.folder, 1))
        self._launch("controller", ["controller"])
        self.boot(0)
        self.boot(1)

    def boot(self, node):
        seen = len(self.job.entries("workers_ready"))
        self.probes_before_boot[node] = len(self.job.entries("probe"))
        host = self.hosts[node] = Host(self.job.folder / f"host{node}")
        patch = partial(run_on, host.root, self._library)
        self._agents[node] = self._launch(f"node{node}", ["agent", "--node", str(node)], patch)
        self.entry("workers_ready", seen, lambda it: it["node"] == node and len(it["ready"]) == 2)

    def drain(self, node):
        self._agents[node].process.send_signal(signal.SIGTERM)
        assert self._agents[node].process.wait(SECONDS) == 0, self.job.logs()

    def _launch(self, name, command, *patches):
        folder = self.job.folder
        settings = (*SETTINGS, f"store.endpoints=[{self._etcd}]")
        arguments = [*command, *self.job.words, *(f"--set={each}" for each in settings)]
        patches = (partial(os.chdir, folder), *patches)
        return self.enter_context(launch_forked(arguments, folder / f"{name}.out", patches))

    def entry(self, event, seen, is_wanted):
        """Wait for a wanted entry after the first `seen` of its kind."""
        return until(lambda: [*filter(is_wanted, self.job.entries(event)[seen:])], self.job.logs)[0]

    def trains_without(self, node, gpus):
        """Wait for new steps in a plan that has both ranks, and none on these GPUs."""
        seen = len(self.job.steps())
        avoided = {f"node{node}/{gpu}" for gpu in gpus}

        def does():
            plans = self.job.entries("plan")
            slots = {slot: worker for plan in plans for slot, worker in plan["slots"].items()}
            used = {worker.partition("#")[0] for worker in slots.values() if worker}
            generations = [step["generation"] for step in self.job.steps()[seen:]]
            return len(used - avoided) == 2 and generations.count(plans[-1]["generation"]) >= 4

        until(does, self.job.logs)


def meet(cluster, node, cause, evidence, gpus):
    job = cluster.job
    if cause in (Host.nic_dies, Host.port_loses_lanes):
        # The probe watches only ports that it has seen up.
        wanted = {"node": node, "probe": "network cards", "state": "well"}.items()
        cluster.entry("probe", cluster.probes_before_boot[node], lambda it: wanted <= it.items())
    seen = len(job.entries("failure"))
    cause(cluster.hosts[node])
    failure = cluster.entry("failure", seen, lambda it: evidence in it["evidence"])
    if evidence == "XID 79":
        assert (failure["device"], failure["first_gpu"]) == (f"node{node}", f"node{node}/1")
        assert failure["gpu"].endswith("01")
    cluster.trains_without(node, gpus)
    blamed = {it["device"].partition("/")[0] for it in job.entries("failure")[seen:]}
    assert blamed == {f"node{node}"}

    plans = len(job.entries("plan"))
    cluster.drain(node)
    cluster.boot(node)
    cluster.trains_without(node, {0, 1})
    if gpus == {0, 1}:
        assert len(job.entries("plan")) == plans, "the repair has paused the job again"


@pytest.mark.chaos
def test_a_job_continues_unattended_after_each_hardware_failure(environment, tmp_path, monkeypatch):
    pytest.importorskip("pynvml")
    for name, value in variables(2).items():
        monkeypatch.setenv(name, value)
    with Cluster(tmp_path) as cluster:
        cluster.start()
        cluster.trains_without(1, {0, 1})
        for number, cause in enumerate(CAUSES):
            meet(cluster, number % 2, *cause)
        steps = [line["step"] for line in cluster.job.steps()]
        assert steps == list(range(len(steps)))
        assert not any(plan["lost_steps"] for plan in cluster.job.entries("plan"))
