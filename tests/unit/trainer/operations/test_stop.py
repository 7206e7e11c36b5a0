"""`everstep stop` through the run directory."""

import json
import shutil

import msgspec
import pytest
import yaml
from journals import complete

from everstep.elastic.launch.stored_job import CANNOT_SAVE
from everstep.elastic.protocol.messages.requests import ASKED, StopRequested
from everstep.elastic.run_files.run_dir import JOURNAL, LOCK, held
from everstep.trainer.config.script import Script, job_name
from everstep.trainer.operations.running_job import RunningJob
from everstep.trainer.operations.stop import stop_through_directory
from everstep.trainer.views.run_name import name_of
from everstep.trainer.views.status import StatusReader
from tests.unit.trainer.operations.released_config import RELEASED_CONFIG


class EarlierRequest(msgspec.Struct, tag="StopRequested", array_like=True):
    reason: str
    outcome: str
    save: bool
    by_user: bool


@pytest.mark.parametrize("codec", [msgspec.json, msgspec.msgpack])
def test_a_job_of_an_earlier_release_saves_at_a_plain_stop(codec):
    sent = codec.encode(StopRequested.by_command(save=None))
    assert codec.decode(sent, type=EarlierRequest) == EarlierRequest(
        ASKED, "interrupted", True, True
    )


def test_stop_does_not_wait_for_the_launcher_that_follows_at_once(tmp_path, monkeypatch):
    def write(**fields):
        with (tmp_path / JOURNAL).open("a") as journal:
            print(json.dumps(complete({"at": 1.0, **fields})), file=journal)

    def end_and_launch_again(_job, _request):
        write(event="finish", outcome="saved")
        (tmp_path / LOCK).write_text("process 2 on dgx0")

    shutil.copy(RELEASED_CONFIG, tmp_path)
    write(event="start")
    monkeypatch.setattr(RunningJob, "request", end_and_launch_again)
    said = []
    with held(tmp_path):
        stop_through_directory(tmp_path, said.append, wait=True, save=True)
    assert "is over (saved" in said[-1]


@pytest.mark.parametrize(("save", "warns"), [(True, True), (None, True), (False, False)])
def test_stop_warns_first_that_a_job_without_hooks_cannot_save(tmp_path, monkeypatch, save, warns):
    def write(**fields):
        with (tmp_path / JOURNAL).open("a") as journal:
            print(json.dumps(complete({"at": 1.0, **fields})), file=journal)

    def end(_job, _request):
        assert said == [CANNOT_SAVE] * warns
        write(event="finish", outcome="interrupted")
        (tmp_path / LOCK).write_text("process 2 on dgx0")

    shutil.copy(RELEASED_CONFIG, tmp_path)
    write(event="start", loop="megatron", obstacles={"hooks": "it has its own loop"})
    monkeypatch.setattr(RunningJob, "request", end)
    said = []
    with held(tmp_path):
        stop_through_directory(tmp_path, said.append, wait=True, save=save)
    asked, over = said[warns:]
    assert "save" not in asked and "is over (interrupted" in over


def test_stop_calls_a_run_as_the_status_does(tmp_path, monkeypatch):
    (run_dir := tmp_path / "llama" / "run").mkdir(parents=True)
    settings = yaml.safe_load(RELEASED_CONFIG.read_text())
    settings["job"] = job_name(Script(settings["script"]["path"], (), 1))
    (run_dir / "config.yaml").write_text(yaml.safe_dump(settings))
    start = {"at": 1.0, "event": "start", "job": settings["job"]}
    (run_dir / JOURNAL).write_text(json.dumps(complete(start)) + "\n")
    monkeypatch.setattr(RunningJob, "request", lambda *_: None)
    said = []
    with held(run_dir):
        stop_through_directory(run_dir, said.append, wait=False, save=False)
    assert said == ["Asked job llama to end."] and StatusReader(run_dir).read().name == "llama"
    config = RunningJob(run_dir).config
    assert name_of(config, run_dir / "config.yaml") == "llama"
    assert name_of(config, tmp_path / "job.yaml") == settings["job"]
