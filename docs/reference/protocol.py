"""The page of the controller's state machine, from its tables and its handlers' docstrings."""

import inspect
from collections import defaultdict
from collections.abc import Iterator
from enum import StrEnum
from typing import get_args

from docs.reference.text import blocks, prose, table
from everstep.elastic.controller.base.events import Event
from everstep.elastic.controller.base.phases import NEXT, OVER, Phase, Transition
from everstep.elastic.controller.controller import TABLE
from everstep.elastic.controller.shutdown import table as ending_table
from everstep.elastic.controller.takeover import TakeOver

INTRODUCTION = """
# Controller protocol

The controller is a pure state machine that takes a job through its failures.
Its input is an event and the current time. Its output is a list of effects: write to the store,
write to the journal, or end the job. [Architecture](architecture.md) describes the processes around
the controller.

A job runs as a sequence of *generations*, each with a fixed assignment of workers to ranks. The
controller *announces* a new generation by telling the workers to stop, either at once or after the
current step. When all workers have stopped, the controller *plans* which worker takes which rank,
and which snapshot or checkpoint the ranks load. The workers *adopt* the plan in three phases: they
build their process groups and their model, load their state, and resume. The loss of a needed
worker announces the next generation, whatever the current phase is.

## Phases
"""
MOVES = """
## Transitions

An event handler changes the phase by making a *move*. Each cell names the phase that the move in
its column leads to. One event may cause several moves: for example, the controller plans at once if
no worker has to stop. A handler halts the job if no plan is possible or the job has recovered too
often, and the journal records the reason.
"""
EVENTS = """
## Events

A new leader starts in the phase `quiescing` with the event `TakeOver`, and advances to the phase
that the store shows the workers to be in. A completed or halted job ignores every event. Any other
event or move that is not in these tables raises a `ProtocolError`.
"""
ENDING = """
## The end of a job

A Megatron job that is stopped or halted first saves its committed steps, unless it has had no plan
yet. Its state follows from what the ranks are doing, so a new leader can take over in any of them.
"""
ENDING_ROWS = """
At each tick and each report of progress, the first row of the state that applies decides. The time
is up at the job's deadline, if it has one. While a snapshot is the only copy of committed steps,
the job gets `checkpoint.timeout_seconds` more, except after plain `everstep stop`.
"""
ENDING_ACTIONS = """
Ranks that have saved end the job with their script. If they have stopped instead, the agents write
the snapshot to disk, or a new plan leads to `converting`, or both.
"""


def page() -> str:
    """The Markdown of protocol.md."""
    moves = (
        [phase, *(after.get(move, "") for move in Transition)] for phase, after in NEXT.items()
    )
    return blocks(
        INTRODUCTION,
        table(["Phase", "Meaning"], _meanings(Phase)),
        MOVES,
        table(["Phase", *Transition], moves),
        EVENTS,
        table(["Event", "Phases", "What the controller does"], _events()),
        ENDING,
        table(["State", "Meaning"], _meanings(ending_table.State)),
        ENDING_ROWS,
        table(["State", "Condition", "Action"], _ending_rows()),
        table(["Action", "Meaning"], _meanings(ending_table.Action)),
        ENDING_ACTIONS,
    )


def _meanings(names: type[StrEnum]) -> Iterator[tuple[str, str]]:
    """A row for each line ``NAME: meaning`` of the docstring of `names`."""
    for line in str(inspect.getdoc(names)).partition("\n\n")[2].splitlines():
        name, meaning = line.split(": ", 1)
        yield names[name], prose(meaning)


def _ending_rows() -> Iterator[tuple[str, str, str]]:
    """A row for each condition of each state of a job that is ending."""
    for state, rows in ending_table.TABLE.items():
        for condition, action in rows.items():
            yield state, prose(str(inspect.getdoc(condition)).partition("\n")[0]), action


def _events() -> Iterator[tuple[str, str, str]]:
    """A row for each event and each set of phases that handle the event in the same way."""
    for event in (TakeOver, *get_args(Event)):
        phases_by_summary = defaultdict(list)
        for phase, handlers in TABLE.items():
            if event in handlers and phase not in OVER:
                summary = str(inspect.getdoc(handlers[event])).partition("\n")[0]
                phases_by_summary[summary].append(phase)
        for summary, phases in phases_by_summary.items():
            yield f"`{event.__name__}`", ", ".join(phases), prose(summary)
