"""Traces of hardware trouble, replayed from the lines of the log to the failures that follow.

Each file in traces/ begins with what it shows; ``.txt`` beside it has the failures. An entry with
``times`` is repeated after ``every`` so many seconds.
``EVERSTEP_REWRITE=1`` writes these anew.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.unit.health.trace_replay import failures_of

TRACES = sorted((Path(__file__).parent / "traces").glob("*.jsonl"))


@pytest.mark.parametrize("trace", TRACES, ids=lambda path: path.stem)
def test_a_trace_leads_to_the_failures_beside_it(trace: Path) -> None:
    found = failures_of(trace)
    expected = trace.with_suffix(".txt")
    if os.environ.get("EVERSTEP_REWRITE"):
        expected.write_text(found)
    assert found == expected.read_text()
