"""What any release has stored still opens whole, and the last release's names still exist.

A folder beside this file is named after the commit of a release, and is never rewritten.

- `surface.json` has the names that the release offered for Megatron jobs (see `surface.py`).
- `dry_run.yaml` is a job file that its `everstep megatron --dry-run` wrote.
- `megatron_loop` and `megatron_fp8` are runs that `tests/megatron/state/test_released_runs.py`
  resumes.
- `runs` and `megatron/runs` are runs of the frozen loop. `JOB.steps.jsonl` has the steps that the
  release then took from a run's checkpoint, and `schedules.json` its learning rates for other
  settings. `tests/unit/trainer/tools/migration` and `test_migrated_runs.py` compare with them.
"""

import json
import pickle
import pkgutil
import re
import shutil
import warnings
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch.distributed import checkpoint
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.tools.migration.export import export
from tests.released.surface import surface

HERE = Path(__file__).parent
RUNS = sorted(path.parent for path in HERE.rglob("summary.json"))
FROZEN_RUNS = [run for run in RUNS if run.parent.name == "runs"]


def name(path):
    return "-".join(path.relative_to(HERE).parts)


def everstep(*words):
    return CliRunner().invoke(app, [*map(str, words)])


# Once it is imported, Megatron restricts this module to what its own checkpoints need.
@patch("torch.distributed.checkpoint.filesystem.pickle", pickle)
def tensors_in(folder):
    reader = checkpoint.FileSystemReader(folder)
    state = {
        key: torch.zeros(stored.size)
        for key, stored in reader.read_metadata().state_dict_metadata.items()
        if isinstance(stored, checkpoint.TensorStorageMetadata)
    }
    with warnings.catch_warnings(action="ignore"):
        checkpoint.load(state, storage_reader=reader, no_dist=True)
    return state


@pytest.mark.parametrize("file", sorted(HERE.glob("*/surface.json")), ids=name)
def test_a_name_that_is_gone_has_an_upgrade_step(file):
    offered, offers = json.loads(file.read_text()), surface()
    since = (
        (HERE.parents[1] / "CHANGELOG.md").read_text().split(f"\n## {offered.pop('release')}")[0]
    )
    for function in offered.pop("python"):
        pkgutil.resolve_name(function)
    gone = {each for kind in offered for each in {*offered[kind]} - {*offers[kind]}}
    # The changelog names an option without its command, and a label without its metric.
    assert [each for each in sorted(gone) if re.findall(r"[\w.-]+", each)[-1] not in since] == []


@pytest.mark.parametrize("stored", RUNS, ids=name)
def test_status_and_report_read_a_stored_run(stored, tmp_path):
    run = shutil.copytree(stored, tmp_path / "run")
    summary = json.loads((run / "summary.json").read_text())
    status = json.loads(everstep("status", run, "--json").stdout)
    assert status["step"] + 1 == summary["committed_steps"]
    assert len(status["incidents"]) == len(summary["failures"])
    reported = everstep("report", run, "--output", tmp_path / "report.html")
    assert reported.exit_code == 0, reported.output
    assert status["name"] in (tmp_path / "report.html").read_text()


def test_the_frozen_runs_cover_checkpoint_formats_2_to_5():
    manifests = HERE.glob("*/runs/*/checkpoints/*/manifest.json")
    assert {json.loads(path.read_text())["format"] for path in manifests} >= {2, 3, 4, 5}


@pytest.mark.parametrize("run", FROZEN_RUNS, ids=name)
def test_a_frozen_run_is_verified_and_exported_with_all_its_values(run, tmp_path):
    (old,) = run.glob("checkpoints/*")
    assert old.name in everstep("checkpoint", "ls", run).stdout
    assert everstep("checkpoint", "verify", run).stdout == f"{old.name}: sound\n"

    export(run, tmp_path / "out")

    iteration = json.loads((old / "manifest.json").read_text())["step"] + 1
    exported = tensors_in(tmp_path / f"out/iter_{iteration:07}")
    assert b"getattr" not in (tmp_path / f"out/iter_{iteration:07}/.metadata").read_bytes()
    kinds = {"master": "param", "first_moment": "exp_avg", "second_moment": "exp_avg_sq"}
    for key, values in tensors_in(old).items():
        prefix = f"optimizer.state.{kinds[key.partition('.')[0]]}."
        of_kind = [each.flatten() for name, each in exported.items() if name.startswith(prefix)]
        assert torch.isin(values, torch.cat(of_kind)).all(), key


@pytest.mark.parametrize("modules", [None, [], ["MyNorm"]])
def test_a_frozen_model_with_custom_modules_does_not_become_a_stock_one(modules, tmp_path):
    run = shutil.copytree(HERE / "3005860/megatron/runs/focal", tmp_path / "run")
    recorded = json.loads((run / "model.json").read_text()) | {"own_modules": modules}
    (run / "model.json").write_text(json.dumps(recorded))

    ended = everstep("checkpoint", "export", run, tmp_path / "out", "--to", "torch_dist")

    assert ("was not recorded" in ended.stderr) == (modules is None), ended.output
    ended = everstep("checkpoint", "export", tmp_path / "out", tmp_path / "hf", "--to", "hf")
    assert ("it has spec MyNorm" in ended.stderr) == bool(modules), ended.output


def test_a_damaged_model_description_does_not_prevent_the_migration(tmp_path):
    run = shutil.copytree(HERE / "3005860/megatron/runs/focal", tmp_path / "run")
    (run / "model.json").write_text('{"own_mod')

    ended = everstep("checkpoint", "export", run, tmp_path / "out", "--to", "torch_dist")

    assert "was not recorded" in ended.stderr, ended.output
    assert (tmp_path / "out/latest_checkpointed_iteration.txt").exists()
