"""Jobs on one machine whose controller or agent raises an error."""

import os
import signal

import pytest

from everstep.elastic.agent.machine import AgentMachine
from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.reports import Reports
from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.snapshots.files import shards_on_disk
from everstep.trainer.launch.exit_codes import ExitCode
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.megatron.support.jobs import run_job

pytestmark = pytest.mark.chaos
FLAGS = SMALL, LOCAL_LAYERS, "--save saved --load saved --save-interval 100000"


def bug(*_):
    raise KeyError("a bug")


def at_steps(actions):
    """Have the agent call each action once, when it hears of the step."""
    add_report = AgentMachine._add_report

    def add(machine, member, report):
        if isinstance(report, StepDone) and report.step in actions:
            actions.pop(report.step)()
        return add_report(machine, member, report)

    AgentMachine._add_report = add


def break_agent_once_and_controller_at_every_step():
    at_steps({4: bug})
    Reports._record_step = bug


def break_controller_for_good_and_terminate():
    at_steps(
        {
            2: lambda: setattr(Controller, "handle", bug),
            6: lambda: os.kill(os.getpid(), signal.SIGTERM),
        }
    )


def test_a_job_finishes_despite_errors_in_its_agent_and_its_controller(tmp_path):
    patches = [break_agent_once_and_controller_at_every_step]
    job = run_job(tmp_path, *FLAGS, "--train-iters 12", gpus=1, patches=patches)
    assert job.run.exit_code == 0 and job.entries("controller_error"), job.run.output
    _, resumed = job.entries("plan")
    assert resumed["resume_step"] >= 5 and job.run.steps[-1]["step"] == 11


def test_sigterm_saves_a_job_whose_controller_raises_at_every_takeover(tmp_path):
    patches = [break_controller_for_good_and_terminate]
    job = run_job(tmp_path, *FLAGS, "--train-iters 5000", gpus=1, patches=patches)
    assert job.run.exit_code == ExitCode.FAILED and "a bug" in job.run.output, job.run.output
    saved = max(held.snapshot.step for held in shards_on_disk(str(tmp_path / "saved")))
    assert saved >= job.run.steps[-1]["step"] >= 6
