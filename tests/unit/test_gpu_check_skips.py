"""`make gpu-check` ends by saying what it skipped."""

import json

import pytest

from benchmarks.gpu_check.__main__ import report, rows_of
from benchmarks.gpu_check.session import Machine, Session, needs, promise

PASSED = promise("the loss decreases", True)
NO_GPUS = needs("four GPUs", "Add GPUs.")


@pytest.fixture
def session(tmp_path):
    machine = Machine(("H100",), "2.13", "0.21", (2, 30), has_fp8=False, is_emulated=False)
    return Session(machine, server=None, folder=tmp_path, deadline=0)


@pytest.fixture
def reported(session, capsys):
    def lines_and_results(*rows):
        output = session.folder / "gpu-check.json"
        holds = report(session, list(rows), 1, output)
        results = json.loads(output.read_text())
        assert results["holds"] == holds
        return capsys.readouterr().out.splitlines(), results

    return lines_and_results


def test_skips_are_listed_by_remedy_counted_and_written(reported):
    lines, results = reported(
        ("guest", NO_GPUS),
        ("one worker", PASSED),
        ("one worker", needs("an extra", "Install everstep[extra].")),
        ("one worker", NO_GPUS),
        ("profile", PASSED),
    )
    heading, *listed, _files, last = filter(None, lines[-10:])
    assert "SKIPPED" in heading
    assert listed == [
        "guest: needs four GPUs",
        "one worker (in part): needs four GPUs",
        "    Remedy: Add GPUs.",
        "one worker (in part): needs an extra",
        "    Remedy: Install everstep[extra].",
    ]
    assert last == "All checks that ran have passed. SKIPPED: 1 of 3 checks, and parts of 1."
    assert results["holds"] and len(results["skipped"]) == 3
    assert results["skipped"][0] == {
        "check": "guest",
        "in_part": False,
        "reason": "needs four GPUs",
        "remedy": "Add GPUs.",
    }


@pytest.mark.parametrize(
    ("row", "last"),
    [
        (PASSED, "All checks that ran have passed. Nothing was skipped."),
        (promise("the loss decreases", False), "At least one check failed. Nothing was skipped."),
        (NO_GPUS, "No check has run. SKIPPED: 1 of 1 checks."),
    ],
)
def test_the_last_line_tells_a_pass_from_a_failure_and_a_skip(reported, row, last):
    lines, _ = reported(("guest", row))
    assert lines[-1] == last


def test_a_check_that_has_no_time_left_is_listed_and_fails(session, reported):
    (row,) = rows_of("late", lambda session: session.ranks("late", print, 1), session)
    lines, results = reported(("late", row))
    assert "late: needs more time" in lines
    assert "--seconds" in results["skipped"][0]["remedy"]
    assert not results["holds"]
