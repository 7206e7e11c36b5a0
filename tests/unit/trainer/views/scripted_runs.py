"""Writes the files of a made-up run as its story is told, one event after another.

Each node has one replica of 900 GPUs. A job of four nodes thus loses one GPU-hour each second.
"""

import json

from journals import complete

GPUS_PER_NODE = 900
STEP_SECONDS = 10
START_SECONDS = 30
RECOVERY_SECONDS = 20


class ScriptedRun:
    def __init__(self, run_dir, at, hosts=("a", "b", "c", "d"), **start):
        self.dir = run_dir
        self.at = at
        self.step = 0
        self.generation = 0
        self._hosts = hosts
        self._start = {"workers": len(hosts) * GPUS_PER_NODE, "loop": "megatron", "obstacles": {}}
        self._start |= start
        self._lines = []
        self._journal = []
        self._throughput = 1.0
        self._placed = set()
        self._lives = [0] * len(hosts)

    def add(self, event, **fields):
        self._journal.append(complete({"event": event, "at": self.at, **fields}))
        return self

    def wait(self, seconds):
        self.at += seconds
        return self

    def launch(self, resume_step=None, without=(), **plan):
        if self._journal:
            trained = {"trained_steps": self.step, "trained_at": self._lines[-1]["at"]}
            self.add("restart", committed_steps=self.step, **trained, **self._start)
        else:
            self.add("start", **self._start)
        self._placed = set()
        for node in range(len(self._hosts)):
            if node not in without:
                self.ready(node)
        return self.plan(without, resume_step, seconds=START_SECONDS, **plan)

    def ready(self, node):
        self._lives[node] += 1
        ready = [f"node{node}/0#{self._lives[node]}"]
        return self.add("workers_ready", node=node, ready=ready, host=self._hosts[node])

    def plan(self, without=(), resume_step=None, seconds=RECOVERY_SECONDS, **fields):
        nodes = set(range(len(self._hosts))) - set(without)
        slots = {
            f"replica {node} slot {gpu}": f"node{node}/{gpu}#1" if node in nodes else None
            for node in nodes ^ self._placed
            for gpu in range(GPUS_PER_NODE)
        }
        self._placed = nodes
        self._throughput = fields.setdefault("throughput", len(nodes) / len(self._hosts))
        self.generation += 1
        own = {"generation": self.generation}
        step = self.step if resume_step is None else resume_step
        fields = {"action": "CONTINUE" if step == self.step else "RESTORE"} | fields
        self.add("plan", slots=slots, resume_step=step, batch_split=[8], **own, **fields)
        if step < self.step:
            self.add("taken_back", step=step, steps=self.step - step, **own)
            self._lines = [line for line in self._lines if line["step"] < step]
            self.step = step
        self.wait(seconds).add("phase_done", phase="resume", done_at=self.at, **own)
        return self.add("running", **own)

    def train(self, steps):
        for _ in range(steps):
            self.wait(STEP_SECONDS / self._throughput)
            own = {"generation": self.generation, "step": self.step}
            if not self._lines or self._lines[-1]["generation"] != self.generation:
                self.add("resumed", **own)
            self._lines.append({"at": self.at, "seconds": STEP_SECONDS, "loss": 2.0, **own})
            self.step += 1
        return self

    def fail(self, node, kind="xid", **fields):
        """Fail a node's GPU in the middle of a step."""
        self.wait(STEP_SECONDS / 2)
        return self.fail_too(node, kind, **fields).quiesce()

    def fail_too(self, node, kind, **fields):
        member = f"node{node}/0#{self._lives[node]}"
        host = self._hosts[node]
        known = {
            "id": member, "member": member, "device": f"node{node}/0", "kind": kind,
            "severity": "fatal", "evidence": "XID 79", "host": host, "gpu": f"GPU-of-{host}",
            "detected_at": self.at, "at_step": self.step, "generation": self.generation,
            "placed": True,
        }  # fmt: skip
        return self.add("failure", **known | fields)

    def recover(self, **plan):
        return self.plan(redone=True, **plan)

    def quiesce(self):
        return self.add("quiesce", generation=self.generation + 1)

    def finish(self, outcome, stopped_by=None):
        return self.add("finish", outcome=outcome, stopped_by=stopped_by)

    def write(self):
        self.dir.mkdir(parents=True, exist_ok=True)
        for name, lines in ("journal.jsonl", self._journal), ("steps.jsonl", self._lines):
            (self.dir / name).write_text("".join(json.dumps(line) + "\n" for line in lines))
        return self.dir
