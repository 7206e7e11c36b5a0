"""`everstep stop` through the run directory."""

import json
import shutil

import msgspec
import pytest
from journals import complete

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
