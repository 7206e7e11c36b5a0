"""Reads a job's run directory, and waits for what happens in it."""

import json
import time
from dataclasses import dataclass
from pathlib import Path

from everstep.elastic.run_files.lines import read_lines

SECONDS = 240.0
"""For anything to happen; spent only by a test that fails."""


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
