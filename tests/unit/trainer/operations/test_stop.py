"""`everstep stop` through the run directory."""

import json
import shutil

import msgspec
import pytest
from journals import complete

from everstep.elastic.launch.stored_job import CANNOT_SAVE
from everstep.elastic.protocol.messages.requests import ASKED, StopRequested
from everstep.elastic.run_files.run_dir import JOURNAL, LOCK, held
from everstep.trainer.operations.running_job import RunningJob
from everstep.trainer.operations.stop import stop_through_directory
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
