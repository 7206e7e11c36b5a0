"""A job trains on while its run directory cannot be written, and reads the user's files once."""

import os
import signal

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.megatron.support.background import EVERSTEP, OWN_ETCD
from tests.support.cli import call_on_job
from tests.support.launcher import pause


def start_and_fill_the_disk(job):
    launcher = job.start("run")
    job.trains_with("node0/0")
    call_on_job(job, "inject disk_full --component journal --arg seconds=3600 --yes")
    job.says(launcher, "cannot be written")
    return launcher


@pytest.mark.parametrize("store", ["memory", pytest.param("etcd", marks=pytest.mark.chaos)])
def test_files_are_whole_when_there_is_room_again(job, store):
    job.configure(store={"kind": store})
    launcher = start_and_fill_the_disk(job)
    job.says(launcher, f" iteration {len(job.steps()) + 10:8}/")

    call_on_job(job, "inject heal")

    job.says(launcher, "can be written again")
    moved = job.run_dir.rename(job.folder / "moved")
    launcher.wait_for_file(job.run_dir / "steps.jsonl")
    run = job.end(launcher, signal.SIGINT)
    assert (run.exit_code, run.summary["outcome"]) == (ExitCode.SAVED, "saved"), run.output
    assert job.run_dir.resolve() == moved
    assert [line["step"] for line in run.steps] == list(range(run.summary["committed_steps"]))


@pytest.mark.chaos
def test_a_run_that_ends_without_its_files_says_so(job):
    job.configure()
    launcher = start_and_fill_the_disk(job)

    run = job.end(launcher, signal.SIGINT)

    assert run.exit_code == ExitCode.FAILED and not run.left_over, run.output
    assert "Traceback" not in run.output
    end, hint = run.output.splitlines()[-2:]
    assert "the launcher received SIGINT" in end and "No space left" in end
    assert hint == "everstep: To resume the run, repeat the command."


@pytest.mark.chaos
def test_the_job_file_and_the_faults_may_come_from_pipes(job):
    job.configure("--train-iters 5", store=OWN_ETCD)
    faults = job.faults(pause(3, seconds=0.1))
    contents = {path: path.read_text() for path in (job.config, job.folder / "faults.yaml")}
    for path in contents:
        path.unlink()
        os.mkfifo(path)

    launcher = job.start("run", faults)
    for path, content in contents.items():
        path.write_text(content)
        path.unlink()

    run = job.finish(launcher)
    assert run.exit_code == 0 and job.entries("fault_injected"), run.output


@pytest.mark.chaos
def test_a_run_with_files_of_another_user_is_refused(job):
    job.configure()
    job.run_dir.mkdir()
    for name in ("journal.jsonl", "steps.jsonl"):
        (job.run_dir / name).touch()
    (job.run_dir / "steps.jsonl").chmod(0o444)
    without_roots_rights = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []

    run = job.finish(job.start("run", program=(*without_roots_rights, *EVERSTEP)))

    assert run.exit_code == ExitCode.REFUSED and "may not write steps.jsonl" in run.output
