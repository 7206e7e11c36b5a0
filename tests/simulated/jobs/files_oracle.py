"""The oracle's checks of a run's files, as a program reads them that knows only that they are JSON.

What a leader could not write is lost with it, unless the store has it too.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence, Set
from pathlib import Path
from typing import Any

from clock import Clock
from sim_clocks import SKEW_SECONDS
from sim_disk import SimDisk

from everstep.elastic.protocol.journal.encoding import entry_from_json
from everstep.elastic.protocol.journal.entry import EntryId
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.run_reader import RunReader


def check_duration(clock: Clock, what: str, seconds: float) -> None:
    """The run's files say that something took `seconds`."""
    # Of times on two hosts, each may be wrong by as much as wall clocks differ.
    possible = -SKEW_SECONDS <= seconds <= clock.now + SKEW_SECONDS
    clock.check(possible, "%s is said to have taken %.1f s", what, seconds)


class FilesOracle:
    """The files in `run_dir` of a job that has ended. All of their lines must be whole."""

    def __init__(self, clock: Clock, disk: SimDisk, run_dir: Path) -> None:
        self._clock, self._disk, self._run_dir = clock, disk, run_dir
        self._journal = self._read("journal.jsonl")
        self._steps = self._read("steps.jsonl")

    def _read(self, name: str) -> list[dict[str, Any]]:
        content, found = (self._run_dir / name).read_bytes(), []
        self._clock.check(not content or content.endswith(b"\n"), f"{name} has no end")
        for number, line in enumerate(content.splitlines(), start=1):
            try:
                found.append(json.loads(line))
            except ValueError:
                self._clock.check(False, f"line {number} of {name} is torn: {line!r}")
        return found

    def check_steps(self, plans: Mapping[int, Plan]) -> None:
        """Each step has one line at most, and none that a plan has rolled back."""
        steps = [line["step"] for line in self._steps]
        self._clock.check(steps == sorted(set(steps)), f"the files have the steps {steps}")
        for line in self._steps:
            void = [
                generation
                for generation, plan in plans.items()
                if plan.rolls_back
                and line["generation"] < generation
                and line["step"] >= plan.resume_step
            ]
            # A leader that could not write may be lost, and the plan be deleted after that.
            known = not void or self._disk.has_failed
            self._clock.check(known, f"the line {line} was taken back by {void}")

    def check_complete(self, trained: Sequence[int], may_be_lost: Set[int]) -> None:
        """The `trained` steps have lines, except for some that `may_be_lost`."""
        steps = [line["step"] for line in self._steps]
        lost = may_be_lost - {*steps}
        expected = [step for step in trained if step not in lost]
        self._clock.check(steps == expected, f"the files have the steps {steps}")

    def check_journal(self, expected: Set[EntryId]) -> None:
        """The journal has these entries, and has nothing twice."""
        check = self._clock.check
        written: Counter[tuple[EntryId, object]] = Counter()
        rollbacks: list[int] = []
        for entry in self._journal:
            if entry["event"] == "plan" and entry["action"] == "RESTORE":
                rollbacks.append(entry["resume_step"])
            if (identity := entry_from_json(entry).identity) is None:
                continue
            # A GPU may be slow again in a step that is repeated. A worker that was lost with its
            # node may be reported after that, in another way.
            occasion = entry.get("kind")
            if entry["event"] == "straggler":
                occasion = sum(step <= entry["step"] for step in rollbacks)
            written[identity, occasion] += 1
        missing = expected - {identity for identity, _ in written}
        check(not missing, f"the file of the journal lacks {missing}")
        if self._disk.has_failed:
            return
        twice = [identity for (identity, _), times in written.items() if times > 1]
        check(not twice, f"the file of the journal has twice {twice}")
        errors = (each for each in self._journal if each["event"] == "script_error")
        shown = [(each["step"], each["error"].partition(":")[0]) for each in errors]
        check(len(shown) == len(set(shown)), "an error is shown twice: %s", shown)

    def check_saves_on_demand(self) -> None:
        """Each request has one answer, and a checkpoint in an answer is complete and not older."""
        if self._disk.has_failed:
            return
        check = self._clock.check
        saved = {(it["generation"], it["step"]) for it in self._of("checkpoint")}
        for asked in self._of("save_accepted"):
            answers = self._of("save_served") + self._of("save_refused")
            answers = [it for it in answers if it["request"] == asked["request"]]
            check(len(answers) == 1, "%s has the answers %s", asked, answers)
            if (step := answers[0].get("step")) is None:
                continue
            plans = [generation for generation, each in saved if each == step]
            is_new = step >= asked["step"] or max(plans, default=0) > asked["generation"]
            check(bool(plans) and is_new, "%s has the answer %s", asked, answers)

    def _of(self, event: str) -> list[dict[str, Any]]:
        return [entry for entry in self._journal if entry["event"] == event]

    def check_summary(self, outcome: str) -> None:
        """The summary accounts for the job's time, and a reader learns how the job has ended."""
        check, path = self._clock.check, self._run_dir / "summary.json"
        if self._disk.is_failing and not path.exists():
            return
        summary = json.loads(path.read_bytes())
        if plans := self._times_of("plan"):
            # A leader that stalled in a write may append its line after those of its successor.
            length = max(self._times_of("finish")) - min(plans[:1] + self._times_of("start"))
            spent = sum(summary["ledger"].values())
            check(
                abs(spent - length) < 0.01 or self._disk.has_failed,
                f"the time breakdown has {spent} of {length} s",
            )
        stats = JobStats()
        for entry in RunReader(self._run_dir).read():
            stats.add(entry)
        check(not stats.unknown, f"a reader would not know {stats.unknown}")
        check(stats.condition == outcome, f"a reader would take the job for {stats.condition}")
        for failure in summary["failures"]:
            for metric in ("detect_seconds", "recover_seconds"):
                if failure[metric] is not None:
                    check_duration(self._clock, f"{metric} of {failure['id']}", failure[metric])

    def _times_of(self, event: str) -> list[float]:
        return [entry["at"] for entry in self._journal if entry["event"] == event]
