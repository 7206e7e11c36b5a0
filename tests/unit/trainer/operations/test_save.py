"""`everstep checkpoint save`, against a run directory in which the test plays the leader."""

import json

import pytest
import yaml
from journals import complete
from typer.testing import CliRunner

from everstep.elastic.launch import requests
from everstep.elastic.run_files.run_dir import JOURNAL, held
from everstep.elastic.run_files.user_requests import entry_of_request
from everstep.trainer.cli.main import app
from everstep.trainer.operations.running_job import RunningJob
from tests.unit.trainer.operations.released_config import RELEASED_CONFIG


class Run:
    def __init__(self, folder, monkeypatch):
        self.save, self.folder = folder / "saved", folder / "saved/run"
        self._monkeypatch = monkeypatch
        self.asked = []
        self.folder.mkdir(parents=True)
        self.settings = yaml.safe_load(RELEASED_CONFIG.read_text())
        self.settings["checkpoint"] |= {"location": str(self.save), "every_steps": 100}
        self.write(event="start")

    def write(self, **fields):
        with (self.folder / JOURNAL).open("a") as journal:
            print(json.dumps(complete({"at": 1.0, **fields})), file=journal)

    def command(self, answer=lambda _id: None, given=None):
        """Run the command. `answer` gets the request's ID at each look after the job has it."""
        wait = RunningJob.wait

        def leading(job, happened, _seconds):
            if self.asked:
                answer(self.asked[0].id)
            for path, request in requests.waiting(self.folder):
                self.asked.append(request)
                requests.remove(path)
            return wait(job, happened, 0.0)

        self._monkeypatch.setattr(RunningJob, "wait", leading)
        (self.folder / "config.yaml").write_text(yaml.safe_dump(self.settings))
        return CliRunner().invoke(app, ["checkpoint", "save", str(given or self.folder)])

    def serve(self, request, moved_to=""):
        self.write(event="save_served", request="another", step=3, moved_to="")
        self.write(event="save_served", request=request, step=6, moved_to=moved_to)


@pytest.fixture
def run(tmp_path, monkeypatch):
    return Run(tmp_path, monkeypatch)


@pytest.mark.parametrize("given", ["saved", "saved/run", "saved/run/config.yaml", "job.yaml"])
def test_only_the_path_of_the_requests_own_checkpoint_goes_to_stdout(run, tmp_path, given):
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(run.settings))
    result = run.command(run.serve, tmp_path / given)
    assert (result.exit_code, result.stdout) == (0, f"{run.save}/iter_0000007\n"), result.output
    assert "WARNING" not in result.stderr
    assert entry_of_request(run.asked[0]).command == "checkpoint save"


def test_retention_gets_a_warning_with_the_way_to_keep_the_checkpoint(run):
    run.settings["script"]["arguments"] += ["--save-retain-interval", "1000"]
    result = run.command(run.serve)
    assert result.exit_code == 0 and f"cp -al {run.save}/iter_0000007" in result.stderr


def test_a_checkpoint_that_was_moved_aside_is_printed_with_a_warning(run):
    result = run.command(lambda request: run.serve(request, "/skipped/iter_0000007"))
    assert (result.exit_code, result.stdout) == (0, "/skipped/iter_0000007\n")
    assert "lacks files" in result.stderr


def test_a_failed_save_exits_with_4_and_its_cause(run):
    result = run.command(lambda it: run.write(event="save_refused", request=it, reason="ENOSPC"))
    assert (result.exit_code, result.stdout) == (4, "") and "ENOSPC" in result.stderr


def test_ctrl_c_says_that_the_job_still_saves(run):
    def interrupt(_request):
        raise KeyboardInterrupt

    result = run.command(interrupt)
    assert (result.exit_code, result.stdout) == (130, "") and "still saves" in result.stderr


def test_the_wait_ends_with_a_job_that_ends_without_an_answer(run):
    result = run.command(lambda _: run.write(event="finish", outcome="failed"))
    assert result.exit_code == 6 and "has ended (failed)" in result.stderr


def test_the_wait_ends_once_a_job_has_been_silent_for_longer_than_a_save_may_take(run):
    result = run.command()
    assert result.exit_code == 6 and "checkpoint.timeout_seconds" in result.stderr


def end(run):
    run.write(event="finish", outcome="completed")


def kill(run):
    with held(run.folder):
        pass


def drop_save(run):
    run.settings["checkpoint"] |= {"every_steps": None, "every_seconds": None}


def drop_hooks(run):
    run.write(event="restart", obstacles={"hooks": "the script has its own loop"})


@pytest.mark.parametrize(
    ("prepare", "words"),
    [
        (end, "checkpoint ls"),
        (kill, "launcher is gone"),
        (drop_save, "--save-interval"),
        (drop_hooks, "its own loop"),
    ],
)
def test_a_job_that_cannot_save_is_refused_without_a_request(run, prepare, words):
    prepare(run)
    result = run.command()
    assert (result.exit_code, result.stdout, run.asked) == (2, "", []), result.output
    assert words in result.stderr
