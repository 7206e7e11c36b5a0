"""A changed command, or another job's checkpoint, gives torchrun's start. A requeue resumes."""

import json
import os
import shutil
import zlib
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from journals import complete

from everstep.elastic.checkpoint.last_load import LAST_LOAD
from everstep.elastic.checkpoint.megatron_tracker import (
    METADATA,
    TRACKER,
    folder_of,
    iterations,
    latest_iteration,
)
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.launch.run_spec import record_restart
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.rollbacks import roll_back
from everstep.elastic.store.job_clock import HostClocks, JobClock
from everstep.ntp.layout.ranges import Range
from everstep.trainer.features.checkpoints import loading
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.script.training_options import content_digests
from tests.run_settings import write_settings
from tests.unit.trainer.launch.starting_job import (
    command,
    job,  # noqa: F401
    saved,
    saved_whole,
)

MODEL = "--lr 1e-3 --global-batch-size 8 --swiglu --config model.yaml --hf-token hf_abcdefghijkl"
FIRST = f"{MODEL} --data-args-path blend.txt"


@pytest.fixture(params=[10, 0], ids=["with --ckpt-step", "without --load"])
def run(job, monkeypatch, request):  # noqa: F811
    """A run whose flags select the iteration `run.origin`, and which has saved 30 since."""
    monkeypatch.chdir(job.folder)
    monkeypatch.setenv("SLURM_JOB_ID", "41")
    for name, tokens in {"web": "123", "copy": "123", "code": "456", "books": "789"}.items():
        Path(f"{name}.bin").write_text(tokens)
    Path("chat.jsonl").write_text("{}")
    Path("blend.txt").write_text("1 web\n2 code\n")
    Path("model.yaml").write_text("layers: 2")
    Path("splits.json").write_text('{"train": ["1", "web", "2", "books"]}')
    job.origin = request.param
    job.load = {"folder": job.save, "step": 10} if job.origin else {"folder": None}
    job.trains(10, 20)
    command(job, FIRST)
    job.stage = job.trains(30, **job.load)
    write_settings(job.run_dir / "config.yaml", Path("job.yaml").read_text())
    return job


def start(run, line=FIRST, **options):
    command(run, line)
    return run.prepare(**run.load | options).found.iteration


@pytest.mark.parametrize(
    ("line", "named"),
    [
        (f"{MODEL} --data-path 1 web", "the training data"),
        (f"{MODEL} --data-path 1 web 3 code", "the training data"),
        (f"{MODEL} --data-path 1 web 2 chat.jsonl", "the training data"),
        (f"{MODEL} dataset.data_path=[1,web,2,books]", "the training data"),
        (f"{MODEL} --per-split-data-args-path splits.json", "the training data"),
        (f"{FIRST} --iterations-to-skip 12 13", "iterations_to_skip"),
        (f"{FIRST} --train-iters 200", "train_iters"),
        (f"{FIRST} --forks-embedding-scale 8", "forks_embedding_scale"),
        (f"{FIRST} optimizer.adam_beta2=0.9", "adam_beta2"),
        (FIRST.replace("--swiglu", ""), "swiglu"),
        (FIRST.replace("hf_abcdefghijkl", "hf_mnopqrstuvwx"), "hf_token"),
    ],
)
def test_other_flags_or_data_start_where_torchrun_would(run, line, named):
    assert start(run, line) == run.origin
    assert f"has changed ({named})" in run.prepare(**run.load).found.describe(run.run_dir)
    assert start(run, line, folder=run.save, step=None) == 30


@pytest.mark.parametrize(
    "line",
    [
        f"{MODEL} --data-path 1.0 copy 2 code",
        f"{MODEL} --data-path 1 not/staged/yet 2 code",
        f"{MODEL} --data-args-path not/written/yet",
        f"{MODEL} --train-data-path 1 web 2 code --valid-data-path books",
        f"{FIRST} --recompute-num-layers 1 --data-cache-path job7 --tensorboard-dir job7",
        f"{FIRST} --exit-duration-in-mins 200 --exit-interval 50 --log-throughput",
        f"{FIRST} --lr=0.001 --output-dir /scratch/job7",
    ],
)
def test_what_a_batch_script_works_out_anew_is_a_requeue(run, line):
    assert start(run, line) == 30


@pytest.mark.parametrize("steps", [100, 30], ids=["on the way", "finished"])
@pytest.mark.parametrize(
    "flags",
    [
        "--flight-recorder-dump-path /dumps/job42 --otel-service-name gpt-42",
        "--master-addr gpu17 --straggler-ctrlr-port 6042 --node-rank 1 --slurm-job-id 42",
        "--output-dir /scratch/job42 --non-persistent-local-ckpt-dir /scratch/job42",
        "--metrics-file metrics-20260131-1200.jsonl --run-tag 20260131-1200",
    ],
)
def test_the_next_job_of_a_chain_may_have_other_hosts_and_outputs(run, flags, steps):
    run.settings["train"]["steps"] = steps
    assert start(run, f"{FIRST} {flags}") == 30


def test_only_hyperparameters_change_an_unfinished_job_that_slurm_requeues(run, monkeypatch):
    line = f"{FIRST} --label gpu17-1769860800 --tokenizer-model /tmp/tmp.x7Qa"
    assert start(run, line) == run.origin
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert start(run, line) == 30
    assert start(run, f"{FIRST} --seed 5") == run.origin, "a sweep within one batch script"
    run.settings["train"]["steps"] = 30
    assert start(run, line) == run.origin


@pytest.mark.parametrize("flag", ["--step-lr-rescale-schedule 0:1,64:0.5", "--max-steps 900"])
def test_a_requeued_sweep_over_the_schedule_starts_anew(run, monkeypatch, flag):
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert start(run, f"{FIRST} --label gpu17") == 30
    assert start(run, f"{FIRST} {flag}") == run.origin


@pytest.mark.parametrize("name", ["model.yaml", "blend.txt"])
def test_an_edit_does_not_set_back_a_job_that_launches_itself_again(run, name):
    again = Role(has_controller=True, is_relaunch=True)
    Path(name).write_text("web")
    assert start(run, role=again) == 30
    run.controlled(runs=False, **run.load)
    assert start(run, role=again) == run.origin, "the user has started this job with the edit"


def test_a_changed_fine_tuning_within_save_begins_from_its_result_and_keeps_all(job):  # noqa: F811
    flags = {"folder": saved_whole(job.save, 500), "finetune": True}
    (job.save / "release").mkdir()
    job.settings["train"]["steps"] = 20
    job.trains(10, 20, **flags)
    (folder_of(job.save, 20) / "weights").touch()
    command(job, "--seed 5")
    assert job.start(**flags) == (0, False)
    job.trains(**flags)
    assert (job.save / TRACKER).read_text() == "release" and (job.save / "release/weights").exists()
    assert {it.name for it in (job.save / SKIPPED).iterdir()} == {"iter_0000010", "release"}
    assert iterations(job.save) == [500]
    assert job.trains(10, **flags).plan.resume_step == 0, "a requeue before the first save"
    assert job.start(**flags) == (10, True) and (job.save / "release/weights").exists()


def test_a_batch_that_is_scaled_with_the_nodes_is_a_requeue(run):
    line = f"{FIRST} --global-batch-size 4 --lr-warmup-iters 20 --micro-batch-size 2"
    assert start(run, line) == run.origin
    run.settings["parallel"]["replicas"] = 2
    run.settings["script"]["world_size"] = 4
    assert start(run, line) == 30


@pytest.mark.parametrize("name", ["pretrain.py", "model.yaml", "blend.txt"])
def test_an_edited_file_is_another_experiment_unless_slurm_requeues_the_job(run, monkeypatch, name):
    Path(name).write_text("web")
    assert start(run) == run.origin
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert start(run) == 30
    monkeypatch.setenv("SLURM_JOB_ID", "42")
    assert start(run) == run.origin, "a new job that was requeued before it had trained"


@pytest.fixture
def trains(job, monkeypatch):  # noqa: F811
    """Writes files, and has a run without --load save an iteration with a command."""
    monkeypatch.chdir(job.folder)
    job.load = {"folder": None}

    def train(line, files=(), iteration=30):
        write(files)
        command(job, line)
        job.trains(iteration, **job.load)
        write_settings(job.run_dir / "config.yaml", Path("job.yaml").read_text())
        return job

    return train


def write(files):
    for name, text in dict(files).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.mark.parametrize(
    ("flag", "old", "new"),
    [
        ("--split", "90/5/5", "60/35/5"),
        ("--teacher-logits", "/t/small/logits", "/t/large/logits"),
        ("--drop-token-rate", "0.15", "0.25"),
    ],
)
def test_a_value_that_names_no_file_counts_as_it_is_written(trains, flag, old, new):
    run = trains(f"{flag} {old}")
    assert (start(run, f"{flag} {old}"), start(run, f"{flag} {new}")) == (30, 0)


@pytest.mark.parametrize(
    ("line", "file"),
    [
        ("--curriculum {}/stages", "stages"),
        ("--seed 1 {}/plan.ini", "plan.ini"),
        ("--include {}/first.cfg --include other.cfg", "first.cfg"),
        ("model.priors=[{}/priors.npy,2]", "priors.npy"),
        ("--tokenizer-model {}/spm.model", "spm.model"),
        ("--tokenizer-model {}", "tokenizer.json"),
    ],
)
def test_a_file_counts_by_its_content_wherever_it_is(trains, line, file):
    run = trains(line.format("a"), {f"a/{file}": "one", f"copy/{file}": "one", f"b/{file}": "two"})
    assert [start(run, line.format(folder)) for folder in ("a", "copy", "b")] == [30, 30, 0]
    write({f"a/{file}": "two"})
    assert start(run, line.format("a")) == 0
    Path("a", file).unlink()
    assert start(run, line.format("a")) == 30, "a controller's host may lack the file"


def test_a_file_after_another_flags_value_hides_no_change_and_makes_none(trains):
    run = trains(
        line := "--seed 1 one.ini --exit-interval 5 two.ini", {"one.ini": "1", "two.ini": "2"}
    )
    assert start(run, line.replace("seed 1", "seed 2")) == 0
    assert start(run, line.replace("interval 5", "interval 6")) == 30
    write({"two.ini": "3"})
    assert start(run, line) == 0


def test_a_file_after_a_batch_that_is_scaled_with_the_nodes_is_not_edited(trains):
    run = trains("--global-batch-size 8 plan.ini", {"plan.ini": "1"})
    run.settings["parallel"]["replicas"] = 2
    run.settings["script"]["world_size"] = 4
    assert start(run, "--global-batch-size 4 plan.ini") == 30


def test_the_files_and_folders_that_a_run_writes_are_no_inputs(trains):
    run = trains(line := "--scores scores.csv --samples drawn", {"drawn/0.txt": "text"})
    for iteration in 30, 40:
        write({"scores.csv": str(iteration), f"drawn/{iteration}.txt": "text"})
        assert start(run, line) == iteration
        trains(line, iteration=iteration + 10)


def test_a_run_of_0_10_resumes_and_keeps_comparing_its_yaml_file(trains):
    line = "--config etc/model.yaml --split 8/1/1 --hub-token abcdefgh --scores scores.csv"
    run = trains(line, {"etc/model.yaml": "layers: 2"})
    record = json.loads((run.save / LAST_LOAD).read_text())
    del record["written"], record["contents"]
    record["commands"] = [{"config": "of its last part", "split": "likewise"}] * 2
    record["files"]["model.yaml"] = f"{zlib.crc32(b'layers: 2'):08x}"
    (run.save / LAST_LOAD).write_text(json.dumps(record))
    write({"scores.csv": "30"})
    assert start(run, line) == 30
    trains(line, iteration=40)
    write({"scores.csv": "40"})
    assert start(run, line) == 40
    write({"etc/model.yaml": "layers: 3"})
    assert start(run, line) == 0


def test_a_start_reads_little_of_huge_files_and_nothing_of_a_pipe(tmp_path):
    huge, pipe = tmp_path / "huge", tmp_path / "pipe"
    os.mkfifo(pipe)
    huge.touch()
    os.truncate(huge, 1 << 40)
    arguments = ["--shards", *[str(huge)] * 1000, "--feed", str(pipe), "--root", "/"]
    with patch.object(os, "pread", wraps=os.pread) as read:
        before = content_digests(arguments)
    assert [*before] == ["shards"] and sum(it.args[1] for it in read.mock_calls) <= 128 << 20
    os.truncate(huge, (1 << 40) - 1)
    assert content_digests(arguments) != before


def test_another_experiment_begins_once_and_keeps_the_earlier_one(run):
    run.has_snapshot(SnapshotId(run.stage.plan.generation, 32))
    command(run, line := f"{FIRST} --seed 5")
    run.controlled(runs=False, **run.load)
    assert start(run) == 33, "a launch that never trained has changed nothing"
    assert start(run, line, role=Role(has_controller=True, is_launched=True)) == run.origin
    run.trains(**run.load)
    assert 30 in iterations(run.save / SKIPPED) and (latest_iteration(run.save) or 0) == run.origin
    assert run.prepare(**run.load).found.abandoned == 0
    assert run.trains(15, **run.load).plan.resume_step == run.origin
    assert start(run, line) == 15


def test_only_an_attempt_within_the_run_keeps_its_skips(run):
    roll_back(str(run.save), None, [Range(40, 41)], run.stage.plan.generation + 1)
    command(run, f"{FIRST} --seed 5")
    assert bool(run.prepare(**run.load).run.shape.left_out) == bool(run.origin)


def test_the_commands_before_and_after_an_update_are_requeues(run):
    updated = f"{FIRST} --clip-grad 0.5"
    entry = {"event": "update_applied", "id": "u", "generation": run.stage.plan.generation + 1}
    entry["settings"] = {"script.arguments": updated.split()}
    with (run.run_dir / "journal.jsonl").open("a") as journal:
        print(json.dumps(complete(entry)), file=journal)
    assert start(run, updated) == start(run) == 30
    assert start(run, f"{FIRST} --clip-grad 0.1") == run.origin


@pytest.mark.parametrize("has_record", [True, False])
def test_a_run_without_recorded_options_is_compared_with_its_settings(run, has_record):
    record = json.loads((run.save / LAST_LOAD).read_text())
    del record["written"], record["contents"], record["files"], record["world_size"]
    (run.save / LAST_LOAD).write_text(json.dumps(record) if has_record else "")
    assert start(run) == 30
    command(run, line := f"{FIRST} --seed 5")
    launch = run.prepare(**run.load).run
    write_settings(run.run_dir / "config.yaml", launch.inputs["config.yaml"].decode())
    record_restart(launch, JobClock(HostClocks("boot"), 0.0))
    assert start(run, line, role=Role(has_controller=True, is_launched=True)) == run.origin
    assert start(run) == 30, "that launch has not trained"


def test_a_base_is_recognized_by_its_weights(job):  # noqa: F811
    def base(name, weights):
        folder = saved_whole(job.folder / name, 1)
        (folder_of(folder, 1) / "__0_0.distcp").write_text(f"the same header, and {weights * 30}")
        return {"folder": folder, "finetune": True}

    job.trains(10, **base("llama", "1"))
    assert job.start(**base("staged", "1")) == (10, True)
    assert job.start(**base("mistral", "2")) == (0, False)


def test_a_finished_run_runs_its_edited_script_again(job):  # noqa: F811
    job.has_run(100, "checkpoint", outcome="completed")
    config, run, _ = job.prepare(folder=saved(job.save, 100))
    entry = {"event": "start", "job": "pretrain", "code": run.code.digests}
    (job.run_dir / "journal.jsonl").write_text(json.dumps(complete(entry)) + "\n")
    assert job.prepare(folder=job.save).found.is_done(config)
    Path(job.script.path).write_text("export = True")
    assert not job.prepare(folder=job.save).found.is_done(config)


@pytest.fixture
def stopped(job):  # noqa: F811
    """A run that has saved iteration 20, and then, long ago, a snapshot of iteration 25."""
    job.trains(10, 20)
    size = History(job.run_dir).saved_bytes(20)
    (folder_of(job.save, 20) / METADATA).write_bytes(bytes(size))
    job.has_snapshot(snapshot := SnapshotId(1, 24))
    for path in job.save.rglob("*"):
        os.utime(path, (1, 1))
    os.utime(snapshot.folder_in(str(job.save)), (2, 2))
    return job


@pytest.mark.parametrize("iteration", [20, 22])
def test_a_checkpoint_that_torchrun_saved_after_the_snapshot_wins(stopped, iteration):
    saved_whole(stopped.save, iteration)
    (folder_of(stopped.save, iteration) / METADATA).write_text("with other flags")
    stage = stopped.trains()
    assert stage.plan.resume_step == iteration and list(stopped.save.glob(f"{SKIPPED}/snapshot-*"))
    stopped.has_snapshot(SnapshotId(stage.plan.generation, 22))
    assert stopped.start(folder=stopped.save) == (23, True)


def test_the_snapshot_wins_over_the_runs_own_checkpoint_with_a_later_time(stopped):
    checkpoint = folder_of(stopped.save, 20) / METADATA
    shutil.copy(checkpoint, stopped.folder / "copy").replace(checkpoint)
    (stopped.save / TRACKER).touch()
    assert stopped.start(folder=stopped.save) == (25, True)


def test_the_snapshot_wins_over_an_earlier_save_that_the_journal_lacks(stopped):
    os.utime(saved_whole(stopped.save, 22) / TRACKER, (1, 1))
    assert stopped.start(folder=stopped.save) == (25, True)


def test_the_launcher_names_no_iteration_of_a_load_that_may_move(job):  # noqa: F811
    live = saved_whole(job.folder / "live", 40)
    assert "40" not in job.prepare(folder=live).found.describe(Path("run")).replace(str(live), "")
    assert "after iteration 40" in job.prepare(folder=live, step=40).found.describe(job.run_dir)


def test_a_recovery_returns_to_its_base_although_that_run_has_saved_since(job):  # noqa: F811
    def pinned(plan):
        rank = Mock(rank=0, plan=plan, megatron=plan.megatron, config=job.started_with)
        with patch.object(loading.hooks, "attach"), patch.object(loading, "MegatronLoads") as kind:
            loading.prepare_load(rank, Mock(), Mock())
        return [call.args[0] for call in kind().load_as_at_job_start.mock_calls]

    stage = job.trains(folder=saved_whole(job.folder / "live", 40))
    assert pinned(stage.plan) == []
    stage.commit(42)
    stage.memory.clear()
    stage.replace(stage.kill(stage.devices[0], starting=True))
    stage.answer()
    assert pinned(stage.plan) == [40]
