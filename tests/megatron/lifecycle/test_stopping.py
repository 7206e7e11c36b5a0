"""`everstep stop` on the run directory of a job on one machine."""

import shutil

import pytest

from everstep.elastic.launch.requests import hand_in
from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.run_files.run_dir import held
from tests.support.cli import call, call_on_job


@pytest.mark.parametrize(
    ("store", "option", "outcome"),
    [
        ("memory", "--save", "saved"),
        pytest.param("memory", "", "interrupted", marks=pytest.mark.chaos),
        pytest.param("memory", "--no-save", "interrupted", marks=pytest.mark.chaos),
        pytest.param("etcd", "--save", "saved", marks=pytest.mark.chaos),
    ],
)
def test_stop_ends_a_job_and_frees_its_directory(job, store, option, outcome):
    job.configure(store={"kind": store})
    job.run_dir.mkdir()
    hand_in(job.run_dir, StopRequested("an earlier stop, which was killed while it waited"))
    launcher = job.start("run")
    job.trains_with("node0/0")
    # A copy looks like the directory of a job that was killed.
    killed = call("stop", shutil.copytree(job.run_dir, job.folder / "copy"))
    assert killed.exit_code == 2 and f"process {launcher.process.pid} " in killed.output

    said = call_on_job(job, f"stop {option}")

    assert f"is over ({outcome}" in said
    assert ("saved" in said) == (option != "--no-save")
    with held(job.run_dir):
        assert job.finish(launcher).summary["outcome"] == outcome
        assert "just starting" in call_on_job(job, f"stop {option}", 6)
    assert "already ended" in call_on_job(job, f"stop {option}")
    assert "A user has stopped" in call("status", job.run_dir).output


@pytest.mark.chaos
def test_a_finished_run_is_never_written_over(job):
    job.configure("--train-iters 3")
    assert job.finish(job.start("run")).exit_code == 0, job.logs()
    before = {path: path.read_bytes() for path in job.run_dir.glob("*.json*")}

    again = job.finish(job.start("run"))
    anew = job.finish(job.start("run", "--new"))

    assert again.exit_code == 0 and "were already committed" in again.output
    assert anew.exit_code == 2 and "already contains a run" in anew.output
    assert {path: path.read_bytes() for path in job.run_dir.glob("*.json*")} == before
