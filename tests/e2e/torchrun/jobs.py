"""A job with one device per node that trains until the test stops it."""

import json
import time
from dataclasses import dataclass
from pathlib import Path

import yaml

from everstep.elastic.run_files.lines import read_lines
from everstep.trainer.config.file import load
from everstep.trainer.own_loop.model.metadata import model_metadata
from tests.own_loop.jobs.checks import check_comparison
from tests.support.launcher import ONE_PIECE, SMALL_JOB, run_job

SECONDS = 240.0
"""For anything to happen; spent only by a test that fails."""
SMALL = {"decay_steps": 100, "seq_length": 8}


def until(happened, told=str, seconds=SECONDS):
    """What `happened` returns, once that is something. Slurm tells nobody of a change."""
    deadline = time.monotonic() + seconds
    while not (found := happened()):
        assert time.monotonic() < deadline, told()
        time.sleep(0.25)
    return found


@dataclass
class Job:
    folder: Path

    def write(self, steps=100_000, replicas=2, **sections):
        own = {
            "cluster": {"nodes": replicas},
            "parallel": {"replicas": replicas},
            "train": SMALL_JOB["train"] | SMALL | {"steps": steps},
            # Other tests share the cores.
            "health": {"agent_timeout_seconds": 5, "heartbeat_timeout_seconds": 20},
            "slurm": {"sinfo_seconds": 1},
        }
        self.config.write_text(yaml.safe_dump(SMALL_JOB | own | sections))
        # Else each node would measure it.
        model_metadata(load(self.config))
        return self

    @property
    def config(self):
        return self.folder / "job.yaml"

    @property
    def run_dir(self):
        return self.folder / "run"

    @property
    def words(self):
        return [str(self.config), "--run-dir", str(self.run_dir)]

    def entries(self, event):
        return [
            e for _, e in read_lines(self.run_dir / "journal.jsonl", dict) if e["event"] == event
        ]

    def steps(self):
        return [line for _, line in read_lines(self.run_dir / "steps.jsonl", dict)]

    def membership(self, start):
        return json.loads((self.run_dir / f"allocations/{start}/roll.json").read_text())

    def logs(self):
        logs = [*self.folder.glob("*.out"), *self.run_dir.glob("logs/[ac]*.log")]
        return "".join(f"\n== {each.name}\n{each.read_text()[-2000:]}" for each in logs)

    def trains_on(self, *nodes):
        """Wait for steps on just these nodes."""
        before = len(self.steps())

        def does():
            plans, steps = self.entries("plan"), self.steps()
            since = max((each["at"] for each in self.entries("restart")), default=0)
            slots = {at: who for p in plans if p["at"] > since for at, who in p["slots"].items()}
            used = {int(who[4]) for who in slots.values() if who}
            is_new = len(steps) > before + 2 and steps[-1]["generation"] == plans[-1]["generation"]
            return is_new and used == {*nodes}

        until(does, self.logs)

    def check_like_calm(self, may_lose=False):
        assert may_lose or not any(each["steps"] for each in self.entries("taken_back"))
        train = SMALL | {"steps": len(self.steps())}
        settings = [*ONE_PIECE, *(f"train.{name}={value}" for name, value in train.items())]
        check_comparison(self.run_dir, run_job(self.folder / "calm", (), settings).directory, 1e-9)
