"""The controller's table: it is complete, moves the phase alone, and docs/protocol.md shows it.

EVERSTEP_REWRITE=1 rewrites the page; read the difference before you keep it.
"""

from __future__ import annotations

import ast
import inspect
import os
from pathlib import Path
from typing import get_args

import pytest
from builders import LIMITS, devices_of, job_shape

from everstep.elastic.controller.controller import (
    TABLE,
    Controller,
)
from everstep.elastic.controller.events import Event
from everstep.elastic.controller.phases import NEXT, OVER, Move, Phase, ProtocolError
from everstep.elastic.controller.takeover import TakeOver
from everstep.elastic.protocol.messages import StopRequested

PAGE = Path(__file__).parents[3] / "docs" / "protocol.md"
MARKERS = ("<!-- rendered from the code: begin -->\n", "<!-- rendered from the code: end -->\n")
REWRITE = os.environ.get("EVERSTEP_REWRITE") == "1"
EVENTS = get_args(Event)


def rendered() -> str:
    """The phases, and a row for each event and the phases in which it does the same."""
    phases = str(inspect.getdoc(Phase)).partition("\n\n")[2]
    lines = ["| phase | |", "|---|---|"]
    for line in phases.splitlines():
        name, meaning = line.split(": ", 1)
        lines.append(f"| {Phase[name]} | {meaning} |")
    lines += ["", f"| in phase | {' | '.join(Move)} |", "|---" * (len(Move) + 1) + "|"]
    for phase, moves in NEXT.items():
        lines.append(f"| {phase} | {' | '.join(moves.get(move, '') for move in Move)} |")
    lines += ["", "| event | in phase | the controller |", "|---|---|---|"]
    for event in (TakeOver, *EVENTS):
        rows: dict[str, list[str]] = {}
        for phase, handlers in TABLE.items():
            if event in handlers and phase not in OVER:
                summary = str(inspect.getdoc(handlers[event])).partition("\n")[0]
                rows.setdefault(summary, []).append(phase)
        lines += [
            f"| {event.__name__} | {', '.join(phases)} | {summary} |"
            for summary, phases in rows.items()
        ]
    return "\n".join(lines) + "\n"


def test_the_page_shows_the_table() -> None:
    text = PAGE.read_text()
    before, _, rest = text.partition(MARKERS[0])
    shown, _, after = rest.partition(MARKERS[1])
    if REWRITE:
        PAGE.write_text(before + MARKERS[0] + rendered() + MARKERS[1] + after)
    else:
        assert shown == rendered()


def test_every_phase_has_a_row_for_every_event_and_for_no_other() -> None:
    assert set(TABLE) == set(NEXT) == set(Phase)
    for phase, transitions in TABLE.items():
        assert set(transitions) - {TakeOver} == set(EVENTS), phase
        assert (TakeOver in transitions) == (phase not in OVER), phase


def test_no_event_leaves_a_phase_in_which_the_job_is_over() -> None:
    for phase in OVER:
        assert NEXT[phase] == {}


def test_a_move_that_the_row_does_not_allow_is_a_protocol_error_that_names_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shape = job_shape()
    controller = Controller(shape, devices_of(shape), LIMITS, 0.0)
    monkeypatch.delitem(NEXT[Phase.QUIESCING], Move.HALT)
    with pytest.raises(ProtocolError, match="halt in phase quiescing"):
        controller.handle(StopRequested("enough"), 0.0)
    assert controller.phase is Phase.QUIESCING


def functions_that_assign_a_phase(path: Path) -> list[str]:
    """Those that assign an attribute that holds a phase, once for each assignment."""
    return [
        function.name
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef)
        for node in ast.walk(function)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if node.attr in ("phase", "_phase", "current")
    ]


def test_one_line_assigns_the_phase_behind_the_first_one() -> None:
    room = Path(inspect.getfile(Controller)).parent
    found = {path.name: functions_that_assign_a_phase(path) for path in room.glob("*.py")}
    assert {name: functions for name, functions in found.items() if functions} == {
        "phases.py": ["__init__", "move"]
    }
