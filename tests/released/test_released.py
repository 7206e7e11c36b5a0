"""The names that released versions offered still exist, and the data that they stored opens.

A folder beside this file is named after the commit of a release. `surface.json` has the names that
it offered (see `surface.py`); `runs` has jobs that it ran, of which one lost a worker, and
`JOB.steps.jsonl` the steps that it then took from their checkpoints. `plans.json` and `store.json`
are what it wrote to the store, for `test_running_jobs.py`. A job is either a job file,
`JOB.yaml`, or a script that calls `everstep.train`, `JOB.py`. `JOB.on_step.json` holds the last
argument of that script's `on_step`. The folder `megatron` is for `test_released_megatron_lm.py`,
and `megatron_loop` for `tests/megatron/state/test_released_runs.py`.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from everstep.trainer.config.file import load
from tests.released.checks import assert_contains, assert_same_steps, everstep, steps_of
from tests.released.surface import surface

HERE = Path(__file__).parent
RELEASES = sorted(path.parent for path in HERE.glob("*/surface.json"))
JOBS = sorted([*HERE.glob("*/*.yaml"), *HERE.glob("*/*.py")])
SCRIPTS = [job for job in JOBS if job.suffix == ".py"]


def name(path: Path) -> str:
    """The release and the name of a stored file, as the ID of a test."""
    return f"{path.relative_to(HERE).parts[0]}-{path.stem}"


def train(folder: Path, job: Path, *options: str) -> None:
    """Start or resume a job in `folder`, which is a copy of its release."""
    command = "script" if job.suffix == ".py" else "run"
    everstep(folder, command, "--run-dir", f"runs/{job.stem}", *options, job.name)


def assert_no_field_is_gone(journal: Path, stored: Path) -> None:
    """The entries that were added to a journal have the fields of those of the same kind."""
    old, every = ([*map(json.loads, path.read_text().splitlines())] for path in (stored, journal))
    had = {entry["event"]: entry.keys() for entry in old}
    for entry in every[len(old) :]:
        assert entry.keys() >= had.get(entry["event"], set()), entry


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_no_name_that_was_offered_is_gone(release: Path, tmp_path: Path) -> None:
    offered, offers = json.loads((release / "surface.json").read_text()), surface()
    names = offered.pop("python")
    gone = {kind: set(offered[kind]) - set(offers[kind]) for kind in offered}
    assert not any(gone.values()), gone
    find = "import pkgutil, sys; [*map(pkgutil.resolve_name, sys.argv[1:])]"
    subprocess.run([sys.executable, "-c", find, *names], cwd=tmp_path, check=True)


def test_train_keeps_its_arguments() -> None:
    assert {*surface()["arguments of train"]} >= {
        "model",
        "data",
        "loss",
        "config",
        "valid",
        "on_step",
    }


def test_stored_jobs_cover_checkpoint_formats_2_to_5() -> None:
    manifests = HERE.glob("*/runs/*/checkpoints/*/manifest.json")
    assert {json.loads(path.read_text())["format"] for path in manifests} >= {2, 3, 4, 5}


@pytest.mark.parametrize("job", JOBS, ids=name)
def test_a_stored_job_goes_on_as_it_did_then(job: Path, tmp_path: Path) -> None:
    folder, run = Path(shutil.copytree(job.parent, tmp_path / "release")), f"runs/{job.stem}"
    before = (folder / run / "steps.jsonl").read_text().splitlines()
    summary = json.loads((folder / run / "summary.json").read_text())
    everstep(folder, "checkpoint", "verify", run)
    everstep(folder, "report", run)
    assert json.loads(everstep(folder, "status", run, "--json"))["condition"] == "completed"
    if job in SCRIPTS:
        (on_step := folder / f"{job.stem}.on_step.json").unlink()
    train(folder, job, "--set", "train.steps=12")
    steps = (folder / run / "steps.jsonl").read_text().splitlines()
    assert steps[: len(before)] == before
    then = steps_of(folder / f"{job.stem}.steps.jsonl")
    assert_same_steps(steps_of(folder / run / "steps.jsonl")[len(before) :], then, job.stem)
    if job in SCRIPTS:
        assert_same_steps(steps_of(on_step), steps_of(job.with_name(on_step.name)), job.stem)
    assert_no_field_is_gone(folder / run / "journal.jsonl", job.parent / run / "journal.jsonl")
    later = json.loads((folder / run / "summary.json").read_text())
    assert later.keys() >= summary.keys()
    assert later["committed_steps"] == 12
    for failure, as_it_was in zip(later["failures"], summary["failures"], strict=True):
        assert failure.items() >= as_it_was.items()


@pytest.mark.parametrize("store", ["memory", pytest.param("etcd", marks=pytest.mark.chaos)])
def test_a_stored_job_begins_again_with_the_weights_that_it_had(store: str, tmp_path: Path) -> None:
    folder, run = Path(shutil.copytree(HERE / "34fa3e2", tmp_path / "release")), "runs/dense"
    steps = folder / run / "steps.jsonl"
    then = [*map(json.loads, steps.read_text().splitlines())]
    # Only a run that has never saved starts again from its initial weights.
    shutil.rmtree(folder / run / "checkpoints")
    entries = (journal := folder / run / "journal.jsonl").read_text().splitlines(keepends=True)
    journal.write_text("".join(e for e in entries if json.loads(e)["event"] != "checkpoint"))
    settings = "--set", "train.steps=9", "--set", f"store.kind={store}"
    everstep(folder, "run", "dense.yaml", "--run-dir", run, *settings)
    now = [*map(json.loads, steps.read_text().splitlines())][:-1]
    assert now[0]["at"] != then[0]["at"]
    assert_same_steps(now, then, "dense")


@pytest.mark.chaos
@pytest.mark.parametrize("script", SCRIPTS, ids=name)
def test_a_stored_script_trains_from_scratch_as_it_did_then(script: Path, tmp_path: Path) -> None:
    shutil.copy(script, tmp_path)
    train(tmp_path, script)
    steps = f"runs/{script.stem}/steps.jsonl"
    assert_same_steps(steps_of(tmp_path / steps), steps_of(script.parent / steps), script.stem)


@pytest.mark.parametrize("job", sorted(HERE.glob("*/megatron/*.yaml")), ids=name)
def test_the_job_file_of_a_dry_run_loads_with_the_values_that_it_had(job: Path) -> None:
    assert_contains(load(job).model_dump(mode="json"), yaml.safe_load(job.read_text()))
