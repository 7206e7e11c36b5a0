"""Writes the files of a run that never ran."""

import json
from pathlib import Path

from journals import complete, summary_of


class Run:
    """Writes the history of a job that needs 10 s to start, and `pause` seconds for a plan."""

    def __init__(self, **plan):
        self.at, self.generation, self.lines = 1000.0, 0, []
        self.journal = [{"event": "start", "at": self.at, "job": "gpt"}]
        self.plan(pause=10.0, **plan)

    def entry(self, event, **fields):
        self.journal.append(complete({"event": event, "at": self.at, **fields}))
        return self

    def plan(self, throughput=1.0, pause=1.0, batch=100, **kwargs):
        self.generation += 1
        usual = {
            "generation": self.generation, "action": "REDUCE_TP", "reason": "", "redone": False,
            "redone_samples": 0, "lost_steps": 0, "degrees": [[1]], "slots": {},
        }  # fmt: skip
        self.at += 1e-6
        self.entry("plan", throughput=throughput, batch_split=[batch], **usual | kwargs)
        self.at += pause
        return self.entry("phase_done", phase="resume", done_at=self.at)

    def fail(self):
        self.at += 1e-6
        name = f"node0/1#{self.generation}"
        return self.entry(
            "failure", id=name, member=name, device="node0/1", kind="process_exit", placed=True,
            severity="fatal", evidence="killed", signals=[], fault_at=None, fault_phase=None,
            phase="running", at_step=len(self.lines), generation=self.generation,
            detected_at=self.at,
        )  # fmt: skip

    def steps(self, number, seconds, **kwargs):
        usual = {"generation": self.generation, "loss": 1.0, "weights_digest": None, "tokens": 1000}
        for _ in range(number):
            self.at += seconds
            line = {"step": len(self.lines), "at": self.at, "seconds": seconds}
            self.lines.append(usual | line | kwargs)
        return self

    def write(self, run_dir: Path):
        self.entry("finish", outcome="completed", reason="")
        for name, entries in ("journal.jsonl", self.journal), ("steps.jsonl", self.lines):
            (run_dir / name).write_text("".join(json.dumps(each) + "\n" for each in entries))
        return run_dir

    def summary(self):
        return summary_of("gpt", self.journal, self.lines, "")
