"""The states of a job that is ending, and what it does in each. A case lists what is true."""

from dataclasses import fields

import pytest

from everstep.elastic.controller.shutdown.table import (
    TABLE,
    Action,
    Conditions,
    State,
    decide,
    state_of,
)

STATES = {
    State.NOTHING_TO_SAVE: "",
    State.STARTING: "has_save",
    State.TRAINING: "has_save have_started",
    State.SAVING: "has_save have_started were_asked",
    State.PAUSING: "has_save is_announced",
    State.STOPPING: "has_save is_announced stops_at_once",
    State.CONVERTING: "has_save only_save",
}
EXPOSED = "takes_snapshots is_exposed"
PLAIN_STOP = "takes_snapshots is_plain_stop"

CASES = {
    State.NOTHING_TO_SAVE: [
        ("is_terminated have_started", Action.STOP),
        ("is_terminated have_started is_announced passes_on_sigterm", Action.WAIT),
        ("is_terminated is_announced passes_on_sigterm is_past_deadline", Action.FINISH),
        ("is_terminated", Action.FINISH),
        ("have_started", Action.FINISH),
    ],
    State.STARTING: [
        ("is_past_deadline", Action.TIME_OUT),
        (f"{EXPOSED} is_terminated", Action.STOP),
        (PLAIN_STOP, Action.STOP),
        ("is_halted", Action.STOP),
        ("load_from_memory", Action.RECORD),
        (f"{EXPOSED} load_from_memory is_short_of_time", Action.STOP),
        ("", Action.FINISH),
        ("have_committed", Action.RECORD),
    ],
    State.TRAINING: [
        ("is_past_deadline", Action.TIME_OUT),
        ("is_terminated may_hurry", Action.HURRY),
        (f"{EXPOSED} is_terminated", Action.SAVE),
        (f"{PLAIN_STOP} is_terminated", Action.SAVE),
        (f"{EXPOSED} is_terminated is_halted are_in_last_step", Action.RECORD),
        (f"{EXPOSED} is_terminated is_short_of_time may_hurry", Action.STOP),
        ("is_terminated cannot_save may_hurry", Action.STOP),
        (f"{PLAIN_STOP} pause_is_late", Action.STOP),
        (PLAIN_STOP, Action.PAUSE),
        ("is_halted", Action.STOP),
        ("is_plain_stop", Action.SAVE),
        (f"{EXPOSED} may_hurry", Action.SAVE),
    ],
    State.SAVING: [
        ("is_past_deadline", Action.TIME_OUT),
        ("is_terminated may_hurry", Action.HURRY),
        (f"{EXPOSED} is_terminated", Action.WAIT),
        (f"{EXPOSED} is_short_of_time", Action.STOP),
        ("cannot_save", Action.STOP),
        (f"{EXPOSED} is_terminated is_announced", Action.WAIT),
        ("is_short_of_time", Action.WAIT),
        (f"{PLAIN_STOP} pause_is_late", Action.WAIT),
    ],
    State.PAUSING: [
        ("is_past_deadline", Action.TIME_OUT),
        ("is_terminated have_started may_hurry", Action.HURRY),
        (f"{EXPOSED} is_terminated have_started awaits_ranks", Action.SAVE),
        (f"{EXPOSED} have_started awaits_ranks", Action.SAVE),
        (f"{EXPOSED} have_started awaits_ranks is_short_of_time", Action.STOP),
        (f"{EXPOSED} is_terminated have_started are_in_last_step", Action.RECORD),
        (f"{EXPOSED} is_terminated have_started", Action.STOP),
        (f"{PLAIN_STOP} awaits_ranks", Action.STOP),
        (f"{PLAIN_STOP} awaits_ranks have_started pause_is_late", Action.STOP),
        (f"{PLAIN_STOP} awaits_ranks have_started", Action.RECORD),
        (f"{PLAIN_STOP} awaits_ranks only_save", Action.RECORD),
        (f"{PLAIN_STOP} have_started pause_is_late", Action.RECORD),
    ],
    State.STOPPING: [
        ("is_past_deadline", Action.TIME_OUT),
        (f"{EXPOSED} is_past_deadline is_past_timeout", Action.TIME_OUT),
        (f"{EXPOSED} is_past_deadline is_plain_stop", Action.TIME_OUT),
        (f"{EXPOSED} is_past_deadline", Action.RECORD),
        ("cannot_save", Action.RECORD),
    ],
    State.CONVERTING: [
        ("is_past_deadline", Action.TIME_OUT),
        (f"{EXPOSED} is_short_of_time", Action.STOP),
        ("conversion_is_late", Action.ABANDON),
        (f"{EXPOSED} is_terminated", Action.WAIT),
        (PLAIN_STOP, Action.WAIT),
        ("is_halted", Action.WAIT),
    ],
}


def conditions_in(state: State, true: str) -> Conditions:
    values = {field.name: False for field in fields(Conditions)}
    values.update(dict.fromkeys(f"{STATES[state]} {true}".split(), True))
    return Conditions(**values)


@pytest.mark.parametrize(
    ("state", "true", "action"), [(state, *case) for state in State for case in CASES[state]]
)
def test_conditions_lead_to_state_and_action(state: State, true: str, action: Action) -> None:
    conditions = conditions_in(state, true)
    assert (state_of(conditions), decide(conditions)) == (state, action)


@pytest.mark.parametrize("state", State)
def test_every_row_decides_some_case(state: State) -> None:
    cases = [conditions_in(state, true) for true, _ in CASES[state]]
    deciding = {next(row for row in TABLE[state] if row(conditions)) for conditions in cases}
    assert deciding == set(TABLE[state])
