"""The manual's batch scripts run a job under a real Slurm, on emulated GPUs.

`make slurm-test` puts a recent Megatron on the path.
"""

import os
import re

import pytest

from everstep.elastic.run_files.not_started import why_not_started
from everstep.trainer.tools.emulator import reports
from tests.e2e.slurm.batch_scripts import (
    FLAGS,
    SETTINGS,
    STEPS,
    commands_of_the_manual,
    has_gpus,
    script_of_the_manual,
)
from tests.e2e.slurm.requeues import check_failed_for_good, ends, start_again, with_hold
from tests.e2e.torchrun.jobs import Job, until
from tests.emulator.environment import variables
from tests.gpu.conftest import _gpus
from tests.gpu.stock_megatron.oracle import connections, run_stock, words
from tests.gpu.stock_megatron.results import reports_beyond, saved_tensors
from tests.support.launcher import EVERSTEP

__all__ = ["_gpus", "has_gpus"]

NOTIFY = """--set 'notify.command=echo "$EVERSTEP_ITERATION|$EVERSTEP_SUMMARY" >> messages'"""


def test_a_job_ends_on_stock_bits_after_a_lost_node_and_a_requeue(slurm, tmp_path):
    stock = run_stock(tmp_path / "stock", *FLAGS, "--save checkpoints", ranks=2)
    job, reported = Job(tmp_path), tmp_path / "reports.jsonl"
    slurm.environment |= variables(1) | connections()
    slurm.environment |= {
        "PATH": f"{EVERSTEP.parent}:{os.environ['PATH']}",
        "ARGS": " ".join(words(*FLAGS)),
        reports.VARIABLE: str(reported),
    }
    (tmp_path / "hold-4").touch()
    (tmp_path / "hold-7").touch()
    script = script_of_the_manual(settings=f"{SETTINGS} {NOTIFY}")
    number = slurm("sbatch", "--parsable", input=script, cwd=tmp_path)
    output = tmp_path / f"slurm-{number}.out"

    def wait_for(happened):
        # On a busy machine, three nodes take minutes to import Megatron.
        until(lambda: happened() or slurm.job(number)["JobState"] == "FAILED", job.logs, 600)
        assert happened(), job.logs()

    wait_for(lambda: len({e["node"] for e in job.entries("workers_ready") if e["ready"]}) == 3)
    wait_for(lambda: (tmp_path / "reached-4").exists() and job.steps())
    # The first node runs the batch script. Either of the others may be the spare.
    lost = max(int(worker[4]) for worker in job.entries("plan")[0]["slots"].values())
    slurm.lose(lost)
    (tmp_path / "hold-4").unlink()
    wait_for((tmp_path / "reached-7").exists)
    swap = job.entries("plan")[-1]
    assert (swap["action"], swap["state_source"], swap["lost_steps"]) == ("SWAP_SPARE", "peers", 0)

    # Scripts with --signal get this before the time limit. The job resumes without the lost node.
    wait_for(lambda: slurm.state(lost).startswith("down"))
    slurm("scancel", "--signal=USR1", number)
    wait_for(lambda: "n0 received SIGUSR1" in output.read_text())
    (tmp_path / "hold-7").unlink()
    assert ends(slurm, job, number)[::2] == ("PENDING", "1"), job.logs()
    committed = len(job.steps())
    start_again(slurm, number)
    wait_for(lambda: len(job.steps()) > committed)
    assert ends(slurm, job, number) == ("COMPLETED", "0:0", "1"), job.logs()

    assert [each["outcome"] for each in job.entries("finish")] == ["saved", "completed"]
    assert job.entries("plan")[-1]["resume_step"] == committed
    assert not any(each["steps"] for each in job.entries("taken_back"))
    assert [(line["step"], line["loss"]) for line in job.steps()] == [*enumerate(stock.losses)]
    ours, theirs = (saved_tensors(each / "checkpoints", STEPS) for each in (tmp_path, stock.folder))
    assert ours.keys() == theirs.keys() and any("exp_avg" in name for name in ours)
    assert not [name for name in ours if not ours[name].equal(theirs[name])]
    assert not reports_beyond(stock, reports.read_reports(reported))
    assert not re.search("WARNING: (The batch script|A shell|The time limit)", output.read_text())
    messages = (tmp_path / "messages").read_text()
    assert re.findall(r": (saved|completed),", messages) == ["saved", "completed"], messages
    saved = [str(entry["step"] + 1) for entry in job.entries("checkpoint")]
    assert re.findall(r"^(\d+)\|", messages, re.M) == saved, messages
    assert messages.count("Incident") == 1, messages


@pytest.mark.chaos
def test_the_job_of_everstep_slurm_saves_requeues_and_completes(slurm, tmp_path):
    job = Job(tmp_path)
    slurm.environment |= variables(1) | connections()
    slurm.environment["PATH"] = f"{EVERSTEP.parent}:{os.environ['PATH']}"
    slurm.environment["ARGS"] = " ".join(words(*FLAGS))
    (tmp_path / "hold-4").touch()
    number = slurm("bash", "-ec", commands_of_the_manual(), cwd=tmp_path).split()[-1]
    output = tmp_path / f"slurm-{number}.out"

    until((tmp_path / "reached-4").exists, job.logs, 600)
    slurm("scancel", "--signal=USR1", number)
    until(lambda: "received SIGUSR1" in output.read_text(), job.logs)
    (tmp_path / "hold-4").unlink()
    until(lambda: slurm.job(number)["JobState"] in ("COMPLETED", "FAILED"), job.logs, 600)

    assert ends(slurm, job, number) == ("COMPLETED", "0:0", "1"), job.logs()
    assert [each["outcome"] for each in job.entries("finish")] == ["saved", "completed"]
    assert [line["step"] for line in job.steps()] == [*range(STEPS)]
    assert "focal loss" in output.read_text(), "Megatron's log is in the job's output"


@pytest.mark.chaos
def test_a_bug_is_requeued_once_and_a_misspelled_flag_never(slurm, tmp_path):
    job = Job(tmp_path)
    slurm.environment |= variables(1) | connections()
    slurm.environment["PATH"] = f"{EVERSTEP.parent}:{os.environ['PATH']}"

    def submit(*flags):
        slurm.environment["ARGS"] = " ".join(words(*FLAGS, *flags))
        script = with_hold(script_of_the_manual(1, 0))
        number = slurm("sbatch", "--parsable", input=script, cwd=tmp_path)
        until((tmp_path / f"slurm-{number}.out").exists)
        return number

    # The first allocation saves new steps as it halts, so other nodes get a chance.
    (tmp_path / "bug-3").touch()
    number = submit()
    later = slurm("sbatch", "--parsable", f"--dependency=afterok:{number}", "--wrap=true")
    until(lambda: job.entries("finish"), job.logs, 600)
    assert ends(slurm, job, number)[::2] == ("PENDING", "1"), job.logs()
    assert slurm.job(later)["Reason"] == "Dependency"
    start_again(slurm, number)
    until(lambda: len(job.entries("halt")) == 2, job.logs, 600)
    assert ends(slurm, job, number) == ("FAILED", "3:0", "1"), job.logs()
    check_failed_for_good(slurm, number)

    number = submit("--wieght-decay 0.1")
    assert ends(slurm, job, number) == ("FAILED", "2:0", "0"), job.logs()
    assert "--wieght-decay" in why_not_started(job.run_dir)
