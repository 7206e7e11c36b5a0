"""Jobs keep their snapshots and GPUs when NVML breaks, or their container runs out of memory."""

import os
import resource
import shutil
import sys
import threading
from functools import partial

import pytest

from benchmarks.lib import fake_nvml
from tests.add_ons import add_on
from tests.e2e.torchrun.jobs import until
from tests.megatron.support.jobs import EVERY_STEP, TINY, check_same_bits, run_job
from tests.megatron.support.mock_host import use_fake_driver
from tests.support.cgroup_v2 import GIB, MIB, Container

FLAGS = *TINY, "--train-iters 8"
SETTINGS = "health.probe_seconds=0.2", "health.probe_timeout_seconds=5", EVERY_STEP


def at_step(number, action):
    """A patch: rank 0 calls `action` when that step first begins."""
    from everstep.trainer.rank.steps import StepCoordinator

    def begin(steps, step, plain=StepCoordinator.step_begins):
        if (
            step == number
            and os.environ["RANK"] == "0"
            and not os.system("mkdir once 2> /dev/null")
        ):
            action()
        plain(steps, step)

    StepCoordinator.step_begins = begin


def on_driver(folder, answers):
    """A patch."""
    shutil.copy(add_on("nvrx") / "pynvml.py", folder / "nvml")
    sys.path.append(str(folder / "nvml"))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    use_fake_driver(fake_nvml.build(folder / "nvml"), answers)


def break_driver(driver, changes, journal):
    driver.write(changes)
    until(lambda: '"failing"' in journal.read_text(), journal.read_text)


@pytest.mark.parametrize(
    ("at_start", "later", "reason"),
    [
        ({}, {"crashes.nvmlEventSetWait_v2": 1}, "SIGSEGV"),
        pytest.param({"crashes.nvmlInitWithFlags": 1}, {}, "SIGSEGV", marks=pytest.mark.chaos),
        pytest.param({"hangs": 1}, {}, "not responded", marks=pytest.mark.chaos),
    ],
)
def test_a_broken_nvml_costs_only_its_probe(stock, tmp_path, at_start, later, reason):
    (tmp_path / "nvml").mkdir()
    answers = {"count": 2, "emulated": 1, **at_start}
    driver = fake_nvml.FakeDriver(tmp_path / "nvml/answers", answers)
    breaks = partial(break_driver, driver, later, tmp_path / "job/run/journal.jsonl")
    patches = partial(on_driver, tmp_path, driver.script), partial(at_step, 4, breaks)
    job = run_job(tmp_path / "job", *FLAGS, settings=SETTINGS, patches=patches)

    check_same_bits(job, stock(*FLAGS, ranks=2))
    assert len(job.entries("plan")) == 1, job.run.output
    assert any(reason in it["reason"] for it in job.entries("probe") if it["state"] == "failing")


def in_container(pod):
    """A patch: the agent sees this container, whose memory is freed when a worker ends."""
    from everstep.elastic.agent.hardware import NodeHardware
    from everstep.elastic.agent.processes import NodeProcesses

    def report_end(self, process, status, plain=NodeProcesses._report_end):
        pod.leave(GIB)
        plain(self, process, status)

    NodeHardware.__init__.__defaults__ = (pod.root,)
    NodeProcesses._report_end = report_end


def leak(pod):
    pod.leave(30 * MIB)
    threading.Event().wait()


def test_a_leak_in_a_container_costs_the_workers_but_not_the_snapshots(stock, tmp_path):
    pod = Container(tmp_path / "root")
    # A job that comes this close must train on.
    pod.leave(70 * MIB)
    patches = partial(in_container, pod), partial(at_step, 6, partial(leak, pod))
    job = run_job(tmp_path / "job", *FLAGS, settings=[EVERY_STEP], patches=patches)

    check_same_bits(job, stock(*FLAGS, ranks=2))
    failures = job.entries("failure")
    assert len(failures) == 2, job.run.output
    assert all("30 MiB of host memory left" in it["evidence"] for it in failures)
    recovery = job.entries("plan")[1]
    assert recovery["state_source"] == "peers" and recovery["resume_step"] >= 4, job.run.output
