"""Files of earlier releases: a Megatron job's still load, and the frozen loop's say what to do."""

import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml
from starting_job import job  # noqa: F401
from typer.testing import CliRunner

from everstep.elastic.protocol.journal.requests import UpdateAppliedEntry
from everstep.elastic.run_files.flag_record import FlagRecord
from everstep.trainer.cli.main import app
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.config.megatron import WhyNot
from everstep.trainer.config.short_job import ShortJob, load_as_written
from everstep.trainer.config.updated import with_settings
from everstep.trainer.launch.starting.prepare import RunRefused
from everstep.trainer.operations.running_job import config_of_run

RELEASED = Path(__file__).parents[3] / "released"
FROZEN_RUN = RELEASED / "3005860/megatron/runs/focal"
EXPORT = "everstep checkpoint export {} OUT --to torch_dist"
DRY_RUN = """
job: pretrain-gpt
script: {path: /pretrain_gpt.py, arguments: [], world_size: 2, loop: megatron, fallback: true}
parallel: {tensor: 1, pipeline: 1, replicas: 2}
model: {provider: '__main__:model'}
data: {kind: script}
megatron: {state_bytes: 1000}
train: {steps: 10, global_batch_size: 4, micro_batch_size: 1, seq_length: 16, dtype: float32}
checkpoint: {location: /save, every_steps: 5, retry_after_failure: false, grace_seconds: 600.0}
"""
"""What `everstep megatron --dry-run` of 0.9.0 wrote."""


def written(folder, text):
    (path := folder / "job.yaml").write_text(text)
    return path


@pytest.mark.parametrize(
    "run", sorted(RELEASED.glob("*/megatron_*/run")), ids=lambda run: "/".join(run.parts[-3:-1])
)
def test_stored_settings_of_a_megatron_run_load(run):
    config = config_of_run(run)
    assert config == load(run / "config.yaml")
    assert config.megatron.guests.model.hidden > 1 and config.rerun.on_correct_result is None


def test_job_file_of_an_earlier_dry_run_loads_and_is_still_checked(tmp_path):
    assert load(written(tmp_path, DRY_RUN)).checkpoint.every_steps == 5
    with pytest.raises(ConfigError, match=r"Did you mean checkpoint\.grace_seconds"):
        load(written(tmp_path, DRY_RUN.replace("grace_seconds", "grace_second")))


def test_reasons_of_an_earlier_dry_run_are_kept(tmp_path):
    assert "cyclic" in load(RELEASED / "1068ccc/dry_run.yaml").megatron.why_not.batch_tolerance
    reasons = "why_not_fewer: a, why_no_skips: null, guests: {why_same_stages: b, degrees: [1]}"
    megatron = load(written(tmp_path, DRY_RUN.replace("state_bytes: 1000", reasons))).megatron
    assert megatron.why_not == WhyNot(fewer_replicas="a", fewer_stages="b")
    assert megatron.guests.degrees == (1,)


def test_reasons_of_an_earlier_update_are_kept(tmp_path):
    launch = load(written(tmp_path, DRY_RUN))
    settings = launch.model_dump(mode="json")
    guests = settings["megatron"]["guests"] | {"why_not": None}
    before = {"megatron.why_not_fewer": None, "megatron.guests": guests}
    after = {"megatron.why_not_fewer": "a", "megatron.guests": guests | {"why_not": "b"}}
    record = FlagRecord()

    record.add(Mock(UpdateAppliedEntry, id="u", step=3, settings=after, replaced=before))

    resumed = with_settings(launch, record.kept(record.update, settings, settings))
    assert resumed.megatron.why_not == WhyNot(fewer_replicas="a", guests="b")


def test_job_file_of_an_earlier_dry_run_needs_no_loop(tmp_path):
    assert load(written(tmp_path, DRY_RUN.replace(" loop: megatron,", ""))).train.steps == 10


def test_a_name_that_only_stored_files_may_have_is_refused_from_a_user(tmp_path):
    with pytest.raises(ConfigError, match=r"script\.loop: There is no such setting"):
        load_as_written(written(tmp_path, "script: {path: train.py, loop: megatron}"))
    with pytest.raises(ConfigError, match=r"script\.loop: There is no such setting"):
        load(written(tmp_path, DRY_RUN), ["script.loop=megatron"])


def test_job_file_of_an_earlier_chart_loads(tmp_path):
    text = "script: {path: train.py, loop: megatron}\nmetrics: {agent_port: 9401, port: 9400}"
    assert isinstance(load_as_written(written(tmp_path, text)), ShortJob)


def test_short_job_file_with_a_model_section_is_not_for_the_frozen_loop(tmp_path):
    settings = {"script": {"path": "train.py"}, "model": {"peak_flops": 1e15}}
    settings["train"] = {"steps": 5}
    assert isinstance(load_as_written(written(tmp_path, yaml.safe_dump(settings))), ShortJob)


@pytest.mark.parametrize(
    "words",
    [
        ["run", RELEASED / "34fa3e2/dense.yaml"],
        ["run", FROZEN_RUN / "config.yaml"],
        ["slurm", RELEASED / "1b928f8/overflows.yaml"],
    ],
)
def test_command_for_the_frozen_loop_is_told_how_to_migrate(words):
    ended = CliRunner().invoke(app, [str(word) for word in words])
    assert ended.exit_code == 2 and EXPORT.format("RUN") in ended.stderr


def test_frozen_run_is_not_resumed(job):  # noqa: F811
    shutil.copytree(FROZEN_RUN, job.run_dir)
    with pytest.raises(RunRefused, match=EXPORT.format(job.run_dir)):
        job.prepare()


def test_frozen_checkpoints_in_save_are_not_trained_over(job):  # noqa: F811
    shutil.copytree(FROZEN_RUN / "checkpoints", job.save)
    with pytest.raises(RunRefused, match=EXPORT.format(job.save)):
        job.prepare()


@pytest.mark.parametrize("flag", ["folder", "pretrained"])
def test_frozen_checkpoints_to_load_do_not_give_random_weights(job, flag):  # noqa: F811
    job.prepare(**{flag: job.folder / "nothing"})
    with pytest.raises(RunRefused, match=EXPORT.format(FROZEN_RUN / "checkpoints")):
        job.prepare(**{flag: FROZEN_RUN / "checkpoints"})
