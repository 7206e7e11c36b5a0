"""The controller's table is complete, and nothing else changes the phase."""

from __future__ import annotations

import ast
import inspect
from pathlib import Path
from typing import get_args

import pytest
from builders import LIMITS, devices_of, job_shape

from everstep.elastic.controller.base.events import Event
from everstep.elastic.controller.base.phases import NEXT, OVER, Phase, ProtocolError, Transition
from everstep.elastic.controller.controller import (
    TABLE,
    Controller,
)
from everstep.elastic.controller.takeover import TakeOver
from everstep.elastic.protocol.messages import StopRequested

EVENTS = get_args(Event)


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
    monkeypatch.delitem(NEXT[Phase.QUIESCING], Transition.HALT)
    with pytest.raises(ProtocolError, match="halt is not allowed in phase quiescing"):
        controller.handle(StopRequested("enough"), 0.0)
    assert controller.phase is Phase.QUIESCING


def functions_that_assign_a_phase(path: Path) -> list[str]:
    """Return the functions that assign a phase to an attribute, once for each assignment."""
    return [
        function.name
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef)
        for node in ast.walk(function)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if node.attr in ("phase", "_phase", "current")
    ]


def test_one_line_assigns_the_phase_after_the_first_one() -> None:
    package = Path(inspect.getfile(Controller)).parent
    found = {path.name: functions_that_assign_a_phase(path) for path in package.rglob("*.py")}
    assert {name: functions for name, functions in found.items() if functions} == {
        "phases.py": ["__init__", "move"]
    }
