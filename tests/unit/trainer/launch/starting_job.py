"""A job that is about to start, and its checkpoints."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from journals import complete
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.checkpoint.megatron_tracker import METADATA, TRACKER, folder_of
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.snapshots.files import shard_name, shards_on_disk
from everstep.trainer.config.file import load
from everstep.trainer.config.script import Script
from everstep.trainer.features.checkpoints.load_record import Loaded
from everstep.trainer.features.checkpoints.loading import move_skipped
from everstep.trainer.launch import gpu_count, preflight
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.launch.reading import flags as megatron_flags
from everstep.trainer.launch.reading.flags import Flags, job_settings
from everstep.trainer.launch.starting.prepare import prepare
from everstep.trainer.script import code_archive
from tests.run_settings import write_settings

WHOLE = Path(__file__).parents[3] / "released/1b928f8/megatron_loop/saved/iter_0000004"
ATTEMPT = "--lr 1e-3 --iterations-to-skip 12 --global-batch-size 8 --seed 1"


class Job:
    """Four replicas at TP2 on two nodes, with --save and a run directory in `folder`."""

    def __init__(self, folder):
        self.folder, self.save, self.run_dir = folder, folder / "save", folder / "save/run"
        self.script = Script(str(folder / "pretrain.py"), (), 8)
        Path(self.script.path).touch()
        self.settings = {
            "script": {"world_size": 8},
            "parallel": {"tensor": 2, "pipeline": 1, "replicas": 4},
            "megatron": {},
            "train": {"steps": 100, "global_batch_size": 8, "micro_batch_size": 1, "seq_length": 8},
            "checkpoint": {"location": str(self.save), "every_steps": 10},
        }

    def flags(self, _script=None):
        return Flags(self.settings, [], (), ())

    def config(self, *overrides, allocation=None):
        tree = job_settings(self.script, self.flags()) | {"cluster": {"nodes": 2}}
        (self.folder / "job.yaml").write_text(yaml.safe_dump(tree))
        return load(self.folder / "job.yaml", overrides, allocation)

    def prepare(self, *overrides, role=None, **load_flags):
        code_archive.release()
        paths = {name: str(each) for name, each in load_flags.items() if isinstance(each, Path)}
        self.settings["megatron"]["load"] = load_flags | paths
        config = self.config(*overrides)
        return prepare(config, (), self.run_dir, role or Role.launcher(config, Existing.RESUME))

    def start(self, **load_flags):
        rules = self.prepare(**load_flags).run.shape.megatron
        return rules.first_step, rules.saved is not None

    def controlled(self, *iterations, runs=True, **load_flags):
        """A start with a real controller and journal, whose ranks save these iterations."""
        self.started_with, run, found = self.prepare(**load_flags)
        self.run_dir.mkdir(parents=True, exist_ok=True)
        recorder = Recorder(self.run_dir, "pretrain", {}, lambda *_: None)
        restart = RestartEntry()
        recorder.add_entry(0.0, StartEntry(job="pretrain") if recorder.is_new else restart)
        shape = replace(shape_of(), megatron=run.shape.megatron)
        on_disk = shards_on_disk(str(self.save))
        stage = MegatronStage(shape, recorder=recorder, runs=runs, on_disk=on_disk)
        assert stage.plan.resume_step == found.iteration, found.describe(self.run_dir)
        self.saves(stage, *iterations)
        return stage

    def trains(self, *iterations, **load_flags):
        """Like `controlled`, and rank 0 does its work in --save. --load is --save by default."""
        stage = self.controlled(**{"folder": self.save} | load_flags)
        plan, config = stage.plan, self.started_with
        rank = SimpleNamespace(rank=0, plan=plan, megatron=plan.megatron, config=config)
        rank.logs = self.run_dir / "logs"
        rank.spec = SimpleNamespace(payload=config.model_dump_json())
        move_skipped(rank, Loaded(plan.resume_step))
        self.saves(stage, *iterations)
        return stage

    def saves(self, stage, *iterations):
        for iteration in iterations:
            stage.commit(iteration - 1)
            (saved(self.save, iteration) / f"iter_{iteration:07}").mkdir(exist_ok=True)
            stage.finalize(iteration - 1)

    def replace_controller(self, stage):
        """A controller that starts only now takes over."""
        late = self.prepare(role=Role(has_controller=True)).run.shape.megatron
        stage.shape = replace(stage.shape, megatron=late)
        stage.succeed()

    def has_run(self, steps, *events, outcome="saved"):
        self.run_dir.mkdir(parents=True, exist_ok=True)
        last = {"step": steps - 1, "generation": 1, "tier": "shared"}
        entries = [{"event": "start", "job": "pretrain"}, *({"event": e} | last for e in events)]
        (self.run_dir / "journal.jsonl").write_text(
            "".join(f"{json.dumps(complete(e))}\n" for e in entries)
        )
        (self.run_dir / "steps.jsonl").write_text(f'{{"step": {steps - 1}}}\n' if steps else "")
        (self.run_dir / "summary.json").write_text(json.dumps({"outcome": outcome}))
        write_settings(
            self.run_dir / "config.yaml",
            yaml.safe_dump(
                {"script": {"loop": "megatron"}, "checkpoint": self.settings["checkpoint"]}
            ),
        )

    def has_snapshot(self, snapshot_id):
        (folder := Path(snapshot_id.folder_in(str(self.save)))).mkdir(parents=True)
        (folder / shard_name(0, 1, "token")).touch()


def saved(folder, iteration):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / TRACKER).write_text(f"{iteration}\n")
    return folder


def fill(save, iteration):
    without_step = shutil.ignore_patterns("train_state.pt", "run_config.yaml")
    shutil.copytree(WHOLE, folder_of(save, iteration), dirs_exist_ok=True, ignore=without_step)


def saved_whole(folder, iteration):
    folder_of(saved(folder, iteration), iteration).mkdir(exist_ok=True)
    (folder_of(folder, iteration) / METADATA).touch()
    return folder


@pytest.fixture
def job(tmp_path, monkeypatch):
    made = Job(tmp_path)
    monkeypatch.setattr(megatron_flags, "read_flags", made.flags)
    for module in gpu_count, preflight:
        monkeypatch.setattr(module, "count_accelerators", lambda: 8)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    yield made
    code_archive.release()


def command(job, line):
    job.script = Script(job.script.path, tuple(line.split()), job.script.world_size)


def goes_back(job, *iterations):
    """The run returns to iteration 10 with the flags `ATTEMPT`."""
    job.trains(10, 20)
    command(job, ATTEMPT)
    stage = job.trains(*iterations, step=10)
    write_settings(job.run_dir / "config.yaml", (job.folder / "job.yaml").read_text())
    return stage
