"""notify.command in real jobs."""

import signal

import pytest
from typer.testing import CliRunner

from everstep.elastic.run_files.notified import read_notified
from everstep.trainer.cli.main import app
from everstep.trainer.launch.exit_codes import ExitCode
from tests.megatron.support.background import OWN_ETCD, PACED

SECRET = "xoxb-a-token-that-nobody-may-read"
LOG = (
    f": {SECRET}; cat >> texts; echo "
    '"$EVERSTEP_EVENT|$EVERSTEP_URGENCY|$EVERSTEP_ROUTINE|$EVERSTEP_CHECKPOINT|$EVERSTEP_SUMMARY"'
    " >> messages"
)
BREAKABLE = f"""
import os, runpy
from megatron.core.models.gpt import GPTModel

def forward(model, *args, plain=GPTModel.forward, **kwargs):
    if os.path.exists("broken"):
        raise ValueError("a bad batch")
    return plain(model, *args, **kwargs)

GPTModel.forward = forward
runpy.run_path({str(PACED)!r}, run_name="__main__")
"""


def messages(job):
    path = job.folder / "messages"
    return [line.split("|") for line in path.read_text().splitlines()] if path.exists() else []


def alarms(job):
    problems = [entry["problem"] for entry in job.entries("notify_failed")]
    assert not [problem for problem in problems if "timeout" not in problem]
    return [(event, urgency) for event, urgency, routine, *_ in messages(job) if not routine]


def has_delivered(job, urgency):
    record = read_notified(job.run_dir)
    return record.urgency == urgency and not record.outbox


def everstep(command, job, words):
    result = CliRunner().invoke(app, [command, str(job.run_dir), *words.split()])
    assert result.exit_code == 0, result.output


def check_each_checkpoint_once(job):
    saved = [f"{job.folder}/saved/iter_{it['step'] + 1:07}" for it in job.entries("checkpoint")]
    assert saved and sorted(message[3] for message in messages(job) if message[3]) == saved


def test_a_lost_gpu_a_full_disk_and_a_halt_give_one_message_each(job):
    script = job.folder / "pretrain_breakable.py"
    script.write_text(BREAKABLE)
    sections = {"store": OWN_ETCD, "faults": {"allowed": True}}
    job.configure("--save-interval 10", gpus=2, script=script, **sections)
    launcher = job.start("run", f"--set=notify.command={LOG}")
    job.trains_with("node0/0", "node0/1")

    everstep("inject", job, "xid --slot 1.0 --arg code=79")
    job.wait_for(lambda: alarms(job))
    everstep("inject", job, "disk_full --component checkpoints --arg seconds=600")
    job.wait_for(lambda: alarms(job)[1:])
    # A successor repeats a command whose end its predecessor has not seen.
    job.wait_for(lambda: has_delivered(job, "now"))
    everstep("inject", job, "sigkill --component controller")
    job.wait_for(lambda: job.entries("took_over"))
    everstep("inject", job, "heal")
    job.wait_for(lambda: alarms(job)[2:])
    (job.folder / "broken").touch()

    assert job.finish(launcher).exit_code == ExitCode.HALTED, job.logs()
    lost_gpu, full_disk, repair, halt = alarms(job)
    assert (lost_gpu, full_disk) == (("incident", "soon"), ("urgency", "now"))
    assert (repair, halt) == (("incident", "none"), ("end", "now"))
    check_each_checkpoint_once(job)
    assert "No space left on device" in (job.folder / "texts").read_text()
    shared = (it for it in job.run_dir.rglob("*") if it.is_file() and it.stat().st_mode & 0o044)
    assert not [path for path in shared if SECRET.encode() in path.read_bytes()]


@pytest.mark.chaos
def test_a_requeue_is_routine_and_a_killed_job_is_told_by_the_next_launch(job):
    job.configure(notify={"command": LOG})
    launcher = job.start("run")
    job.trains_with("node0/0")
    assert job.end(launcher).exit_code == ExitCode.SAVED
    assert [message[:3] for message in messages(job)] == [["end", "none", "1"]]

    hanging = "--set=notify.command=sleep 600", "--set=notify.timeout_seconds=1"
    launcher = job.start("run", *hanging)
    job.trains_with("node0/0")
    everstep("inject", job, "sigkill --slot 0.0 --heal-at-step 0 --yes")
    job.says(launcher, "notify.command failed for the incident event: it was killed after")
    job.trains_with("node0/0")
    assert "Repair what notify.command" in CliRunner().invoke(app, ["status", "run"]).output
    job.end(launcher, signal.SIGKILL)

    launcher = job.start("run")
    job.wait_for(lambda: alarms(job))
    assert job.end(launcher).exit_code == ExitCode.SAVED
    assert alarms(job) == [("incident", "none")]
    check_each_checkpoint_once(job)
    assert [entry["changed"] for entry in job.entries("restart")] == [{}, {}]
