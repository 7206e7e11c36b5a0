"""A Megatron launch line means what it meant in a released version.

These tests need megatron-core 0.19 or newer, which `.venv-conda` has. In the folder `megatron`
of a release, `JOB.args` holds the arguments of `everstep megatron`, and `JOB.yaml` is what they
printed with `--dry-run`. `runs/JOB` is their run, of whose checkpoints only that of step 3 is kept.
"""

import shutil
from importlib.util import find_spec
from pathlib import Path

import pytest
import yaml

from tests.released.checks import assert_contains, assert_same_steps, everstep, steps_of

pytestmark = pytest.mark.skipif(not find_spec("megatron.training"), reason="megatron-core is old")

LINES = sorted(Path(__file__).parent.glob("*/megatron/*.args"))


@pytest.fixture(params=LINES, ids=lambda path: f"{path.parents[1].name}-{path.stem}")
def line(request, tmp_path):
    """The file with a launch line, in a copy of its folder."""
    return shutil.copytree(request.param.parent, tmp_path / "release") / request.param.name


def stored_job(line):
    """The stored job file, with the path that its script has now."""
    job = yaml.safe_load(line.with_suffix(".yaml").read_text())
    job["script"]["path"] = str(line.with_name(Path(job["script"]["path"]).name))
    return job


def dry_run(line, *options):
    """The job file that the line amounts to today."""
    output = everstep(line.parent, "megatron", "--dry-run", *options, *line.read_text().split())
    return output[output.index("\njob: ") :]


def test_a_launch_line_becomes_the_job_that_it_became_then(line):
    assert_contains(yaml.safe_load(dry_run(line, "--loop", "everstep")), stored_job(line))


def test_the_job_file_of_a_launch_line_still_trains_on_cpus_as_it_did_then(line):
    (line.parent / "now.yaml").write_text(dry_run(line))
    output = everstep(line.parent, "run", "now.yaml", "--run-dir", "new")
    assert "runs on everstep's loop, because this machine has no GPUs" in output
    then = steps_of(line.parent / "runs" / line.stem / "steps.jsonl")
    assert_same_steps(steps_of(line.parent / "new/steps.jsonl"), then, line.stem)


def test_a_stored_job_file_trains_as_its_launch_line_did_then(line):
    folder, script = line.parent, stored_job(line)["script"]["path"]
    options = "--run-dir", "new", "--set", f"script.path={script}"
    everstep(folder, "run", f"{line.stem}.yaml", *options)
    then = steps_of(folder / "runs" / line.stem / "steps.jsonl")
    assert_same_steps(steps_of(folder / "new/steps.jsonl"), then, line.stem)


def test_a_launch_line_resumes_its_stored_run(line):
    folder, run = line.parent, f"runs/{line.stem}"
    then = steps_of(folder / run / "steps.jsonl")
    options = "--run-dir", run, "--set", "checkpoint.every_steps=4"
    options += "--set", "checkpoint.from_step=3"
    everstep(folder, "megatron", *options, *line.read_text().split())
    now = steps_of(folder / run / "steps.jsonl")
    assert now[:4] == then[:4] and now[4]["at"] != then[4]["at"]
    assert_same_steps(now, then, line.stem)
