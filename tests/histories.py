"""A generator of the files that a run has after months of training.

It writes no checkpoint. A job continues from the history if it has the same name, and if its --save
has a checkpoint of the last iteration.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from everstep.elastic.protocol.journal.encoding import encode_entry, entry_from_json
from everstep.elastic.protocol.messages import StepMetrics
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.elastic.run_files.steps import StepLine
from everstep.elastic.store.job_clock import HostClocks

STEP_SECONDS = 3.0
SAVE_SECONDS = 20.0
QUEUE_SECONDS = 300.0
PHASE_SECONDS = 5.0


@dataclass(frozen=True, kw_only=True)
class History:
    """The past of a run with one replica on each node. Every launch ends with a checkpoint."""

    iterations: int
    launches: int
    job: str = "pretrain-gpt"
    nodes: int = 2
    gpus_per_node: int = 1
    global_batch: int = 8
    save_interval: int = 1000
    failure_interval: int = 3700
    loss: float = 5.0
    grad_norm: float = 2.0
    """The loss and the gradient norm scatter around these, and spike detection starts from them."""

    def write(self, run_dir: Path) -> None:
        """Write the journal, steps.jsonl and the workers' logs of a run that stopped lately."""
        (run_dir / "logs").mkdir(parents=True, exist_ok=True)
        with (run_dir / JOURNAL).open("wb") as journal, (run_dir / STEPS).open("wb") as steps:
            writer = _Writer(self, journal, steps, run_dir / "logs")
            for launch in range(self.launches):
                writer.launch(launch, self.iterations * (launch + 1) // self.launches)

    @property
    def max_seconds(self) -> float:
        """An upper bound of the run's age."""
        saves = self.iterations // self.save_interval + self.launches
        plans = self.iterations // self.failure_interval + self.launches
        pauses = saves * SAVE_SECONDS + plans * 4 * PHASE_SECONDS + self.launches * QUEUE_SECONDS
        return self.iterations * STEP_SECONDS + pauses


class _Writer:
    def __init__(self, history: History, journal: BinaryIO, steps: BinaryIO, logs: Path) -> None:
        self._history = history
        self._journal = journal
        self._steps = steps
        self._logs = logs
        self._random = random.Random(0)
        self._at = HostClocks("").wall() - history.max_seconds
        self._step = 0
        self._generation = 0
        self._incarnations: dict[tuple[int, int], int] = {}
        self._degrees = ((history.gpus_per_node,),) * history.nodes
        metrics = StepMetrics(
            loss=history.loss,
            grad_norm=history.grad_norm,
            tokens=history.global_batch * 4096,
            sample_digest="",
            learning_rate=1.5e-4,
            samples=history.global_batch,
            flops=7.5e15,
            gpus=history.nodes * history.gpus_per_node,
        )
        rate = history.global_batch / STEP_SECONDS
        self._line = StepLine(0, 0, metrics, STEP_SECONDS, rate, (), 0.0).entry()
        self._line["degrees"] = msgspec.Raw(msgspec.json.encode(self._degrees))

    def launch(self, number: int, until: int) -> None:
        history = self._history
        self._start(number)
        while self._step < until:
            self._train()
            if self._step % history.save_interval == 0 or self._step == until:
                self._save()
            if self._step % history.failure_interval == 0 and self._step < until:
                self._fail()
        self._add("finish", outcome="saved", reason="the allocation reached its time limit")
        self._at += QUEUE_SECONDS

    def _start(self, number: int) -> None:
        history = self._history
        common = {"workers": history.nodes * history.gpus_per_node, "loop": "megatron"}
        if number:
            self._add("restart", committed_steps=self._step, **common)
        else:
            self._add("start", job=history.job, **common)
        self._incarnations.clear()
        self._line.pop("save_seconds", None)
        slots = {}
        for node in range(history.nodes):
            self._add("probe", node=node, probe="kernel log", state="well", reason="")
            for gpu in range(history.gpus_per_node):
                slots |= self._start_worker(node, gpu, number * INCARNATIONS_PER_LIFE + 1)
        self._plan("CONTINUE", slots, "checkpoint" if number else "initialize")
        if number:
            self._add("taken_back", step=self._step, steps=0)
        self._resume()

    def _start_worker(self, node: int, gpu: int, incarnation: int) -> dict[str, str]:
        self._incarnations[node, gpu] = incarnation
        log = self._logs / f"node{node}-{gpu}.{incarnation}.log"
        log.write_text(f"An earlier worker began after iteration {self._step}.\n")
        gpus = range(self._history.gpus_per_node)
        ready = [self._member(node, each) for each in gpus if (node, each) in self._incarnations]
        self._add("workers_ready", node=node, ready=ready, host=f"earlier{node}")
        return {f"replica {node} slot {gpu}": self._member(node, gpu)}

    def _member(self, node: int, gpu: int) -> str:
        return f"node{node}/{gpu}#{self._incarnations[node, gpu]}"

    def _fail(self) -> None:
        node, gpu = self._random.choice(list(self._incarnations))
        member = self._member(node, gpu)
        self._at += PHASE_SECONDS
        self._add(
            "failure", id=member, kind="process_exit", severity="transient", member=member,
            device=f"node{node}/{gpu}", evidence="process killed by SIGKILL", phase="running",
            detected_at=self._at, fault=None, fault_at=None, fault_phase=None, at_step=self._step,
            placed=True, host=f"earlier{node}",
        )  # fmt: skip
        self._add(
            "quiesce", generation=self._generation + 1, urgent=True, lost=[member],
            awaited=len(self._incarnations) - 1, reason=f"{member} has ended",
        )  # fmt: skip
        slots = self._start_worker(node, gpu, self._incarnations[node, gpu] + 1)
        self._plan("SWAP_SPARE", slots, "peers")
        self._resume()

    def _plan(self, action: str, slots: dict[str, str], source: str) -> None:
        history = self._history
        is_recovery = source == "peers"
        self._generation += 1
        self._add(
            "plan", action=action, reason="all workers are ready", resume_step=self._step,
            applies_vote=False, redone=is_recovery, kept_samples=0, lost_steps=0,
            redone_samples=history.global_batch * is_recovery, degrees=self._degrees,
            batch_split=[history.global_batch // history.nodes] * history.nodes, kept_replicas=[],
            moves=0, moved_elements=0, slots=slots, throughput=1.0, alternatives=[], digest="",
            state_source=source, snapshot_copies=2,
        )  # fmt: skip

    def _resume(self) -> None:
        for phase in ("rebuild", "reshard", "resume"):
            self._at += PHASE_SECONDS
            self._add("phase_done", phase=phase, done_at=self._at)
        self._add("running")
        self._add("resumed", step=self._step, at=self._at + STEP_SECONDS)

    def _train(self) -> None:
        history = self._history
        first_sample = self._step * history.global_batch
        self._at += STEP_SECONDS
        self._line.update(
            step=self._step,
            generation=self._generation,
            loss=history.loss * (0.9 + 0.2 * self._random.random()),
            grad_norm=history.grad_norm * (0.5 + self._random.random()),
            sample_digest=f"{first_sample}-{first_sample + history.global_batch - 1}",
            seconds=STEP_SECONDS + self._line.get("save_seconds", 0.0),
            at=self._at,
        )
        self._steps.write(msgspec.json.encode(self._line) + b"\n")
        self._line.pop("save_seconds", None)
        self._step += 1

    def _save(self) -> None:
        self._at += SAVE_SECONDS
        self._line["save_seconds"] = SAVE_SECONDS
        self._add("checkpoint", step=self._step - 1, bytes=1 << 30, blocked_seconds=SAVE_SECONDS)

    def _add(self, event: str, **fields: Any) -> None:
        # Events that have no generation ignore it.
        defaults = {"event": event, "at": self._at, "generation": self._generation}
        self._journal.write(encode_entry(entry_from_json(defaults | fields)))
