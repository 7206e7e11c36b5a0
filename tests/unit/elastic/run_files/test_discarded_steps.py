"""steps.jsonl has each surviving step once, however often a job rolls back."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from builders import first_plan, step_done
from hypothesis import given, settings
from hypothesis import strategies as st
from journals import entry_of
from msgspec.structs import replace

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import NodeProgress
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.journal import Recorder

PLAN = first_plan()
FIRST, LAST = PLAN.placement[0].member, PLAN.placement[-1].member


class History:
    """A job that commits steps and goes back; `reports` are all that the store ever had."""

    def __init__(self, run_dir: Path) -> None:
        self.run_dir = run_dir
        self.plans: dict[int, Plan] = {1: PLAN}
        self.returns: list[JournalEntry] = []
        self.reports: list[NodeProgress] = []
        self.expected: list[tuple[int, int]] = []
        self.recorder = self._open()

    def _open(self) -> Recorder:
        return Recorder(self.run_dir, "job", self.plans, lambda _: None)

    def commit(self, *, both: bool) -> None:
        """The next step is committed; the line is due when both ranks have reported it."""
        generation, step = max(self.plans), len(self.expected)
        self.expected.append((step, generation))
        for member in (FIRST, LAST) if both else (FIRST,):
            done = step_done(generation, member, step, 1.0 * len(self.reports), awaited=True)
            self.reports.append(NodeProgress(0, (done,)))
            self.recorder.record(0.0, self.reports[-1])

    def roll_back(self, to: int) -> None:
        """All steps behind `to` are taken again."""
        generation = max(self.plans) + 1
        self.plans[generation] = replace(PLAN, generation=generation)
        fields = {"generation": generation, "action": "RESTORE", "resume_step": to}
        self.returns.append(entry_of("plan", fields))
        self.recorder.record(0.0, self.returns[-1])
        del self.expected[to:]
        if self.reports:
            # A late report of the history that is given up.
            self.recorder.record(0.0, self.reports[-1])

    def succeed(self) -> None:
        """The leader is lost with all that it did not write; the next one reads the store."""
        self.recorder.abandon()
        self.recorder = self._open()
        self.recorder.record_findings(0.0)
        for entry in self.returns:
            if entry not in self.recorder.journaled:
                self.recorder.record(0.0, entry)
        for report in self.reports:
            self.recorder.record(0.0, report)


def lines(run_dir: Path, name: str) -> Iterator[dict[str, int]]:
    return map(json.loads, (run_dir / name).read_text().splitlines())


@settings(max_examples=200, deadline=None)
@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("commit"), st.integers(1, 4)),
            st.tuples(st.just("half"), st.just(0)),
            st.tuples(st.just("back"), st.integers(0, 8)),
            st.tuples(st.just("write"), st.integers(0, 3)),
            st.tuples(st.just("succeed"), st.just(0)),
        ),
        max_size=20,
    )
)
def test_each_step_of_the_history_has_one_line(acts: list[tuple[str, int]]) -> None:
    with TemporaryDirectory() as directory:
        history = History(Path(directory))
        for act, number in acts:
            match act:
                case "commit":
                    for _ in range(number):
                        history.commit(both=True)
                case "half":
                    history.commit(both=False)
                case "back":
                    history.roll_back(min(number, len(history.expected)))
                case "write":
                    left = iter(range(number))
                    history.recorder.write(lambda left=left: next(left, None) is not None)
                case "succeed":
                    history.succeed()
        history.commit(both=True)
        history.recorder.write()
        found = [(e["step"], e["generation"]) for e in lines(history.run_dir, "steps.jsonl")]
        assert found == history.expected
        back = [
            e["generation"]
            for e in lines(history.run_dir, "journal.jsonl")
            if e["event"] == "taken_back"
        ]
        assert back == sorted(set(back)) == [e.generation for e in history.returns]
