"""With a spent --ckpt-step, other data or another model is refused, and moved data is not."""

import json
from pathlib import Path

import pytest

from everstep.elastic.checkpoint.last_load import LAST_LOAD
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.starting.prepare import RunRefused
from tests.run_settings import write_settings
from tests.unit.trainer.launch.starting_job import (
    command,
    job,  # noqa: F401
    saved,
)

MODEL = "--seq-length 8 --swiglu"
FIRST = f"{MODEL} --data-args-path blend.txt"


@pytest.fixture
def run(job, monkeypatch):  # noqa: F811
    """A run that has gone back to iteration 10, and has saved 30 since."""
    monkeypatch.chdir(job.folder)
    for name, tokens in {"web": "123", "copy": "123", "code": "456", "books": "789"}.items():
        Path(f"{name}.bin").write_text(tokens)
    Path("blend.txt").write_text("1 web\n2 code\n")
    Path("splits.json").write_text('{"train": ["1", "web", "2", "books"]}')
    job.trains(10, 20)
    command(job, FIRST)
    job.trains(30, step=10)
    write_settings(job.run_dir / "config.yaml", Path("job.yaml").read_text())
    return job


def start(run, line, **options):
    command(run, line)
    return run.prepare(folder=run.save, **{"step": 10} | options).found.iteration


@pytest.mark.parametrize(
    ("line", "named"),
    [
        (f"{MODEL} --data-path 1 web", "the training data"),
        (f"{MODEL} --data-path 1 web 3 code", "the training data"),
        (f"{MODEL} dataset.data_path=[1,web,2,books]", "the training data"),
        (f"{MODEL} --per-split-data-args-path splits.json", "the training data"),
        (f"{FIRST} --seq-length 16", "seq_length"),
        (f"{FIRST} model.attention_backend=unfused", "attention_backend"),
        (FIRST.replace("--swiglu", ""), "swiglu"),
    ],
)
def test_other_data_or_model_flags_are_refused_until_the_user_chooses(run, line, named):
    with pytest.raises(RunRefused, match=f"changes {named}, but still has --ckpt-step 10"):
        start(run, line)
    assert start(run, line, step=None) == 30
    saved(run.save, 10)
    assert start(run, line) == 10


@pytest.mark.parametrize(
    "data",
    [
        "--data-path 1.0 copy 2 code",
        "--data-path 1 not/staged/yet 2 code",
        "--data-args-path not/written/yet",
        "--train-data-path 1 web 2 code --valid-data-path books",
        "--data-args-path blend.txt --recompute-num-layers 1 --data-cache-path job7",
    ],
)
def test_data_that_has_only_moved_is_a_requeue(run, data):
    assert start(run, f"{MODEL} {data}") == 30


def test_an_edited_blend_file_refuses_a_launch_but_no_replacement_controller(run):
    Path("blend.txt").write_text("web")
    assert start(run, FIRST, role=Role(has_controller=True)) == 30
    with pytest.raises(RunRefused, match="the training data"):
        start(run, FIRST)


def test_a_record_without_data_and_model_flags_is_a_requeue(run):
    record = json.loads((run.save / LAST_LOAD).read_text())
    del record["data"]
    (run.save / LAST_LOAD).write_text(json.dumps(record | {"options": {}}))
    assert start(run, FIRST) == 30
