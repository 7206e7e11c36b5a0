"""everstep's lines in a job's output: one prefix, and the numbers that Megatron prints."""

import ast
import logging
from pathlib import Path

from journals import typed

from everstep.elastic.run_files.output import last_line, prefix_logged_warnings, say
from everstep.trainer.script.libraries import WORKER_FOLDERS
from everstep.trainer.views.event_text import Narrator, describe

ROOT = Path(__file__).parents[4]
UNPREFIXED = ("mark_of(", "last_line(", "print(text, end=", "{type(error).__name__}: {error}")
"""The logs' markers, the outcome, a script's own traceback, and the CUDA error that ends it."""


def test_ranks_and_launchers_print_only_through_say():
    folders = *WORKER_FOLDERS, "launch"
    files = [file for it in folders for file in ROOT.glob(f"trainer/{it}/**/*.py")]
    prints = [
        f"{file.name}: {ast.unparse(node)}"
        for file in files
        if "print(" in file.read_text()
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "print"
    ]
    assert prints
    assert [call for call in prints if not any(word in call for word in UNPREFIXED)] == []


def test_every_line_of_a_message_has_the_prefix(capsys):
    say("Starting 2 workers.\nLevel of protection: restarts.\n")
    assert capsys.readouterr().out.splitlines() == [
        "everstep: Starting 2 workers.",
        "everstep: Level of protection: restarts.",
    ]


def test_the_last_line_begins_with_the_outcome_and_is_found_by_the_same_grep():
    assert last_line("refused: On n0: no GPU.\nOn n1: no GPU.", 2).splitlines() == [
        "refused: On n0: no GPU. [everstep: exit code 2]",
        "everstep: On n1: no GPU.",
    ]


def test_only_the_warnings_of_eversteps_loggers_get_the_prefix(monkeypatch):
    monkeypatch.setattr(logging.lastResort, "formatter", None)
    prefix_logged_warnings()
    names = "everstep.elastic.agent", "megatron.core"
    records = [logging.makeLogRecord({"name": name, "msg": "slow"}) for name in names]
    assert [logging.lastResort.format(each) for each in records] == ["everstep: slow", "slow"]


def test_a_rollback_names_the_last_iteration_that_it_keeps():
    entry = typed({"event": "taken_back", "at": 1.0, "generation": 2, "step": 30, "steps": 12})
    assert describe(entry) == (
        "The job rolls back to iteration 30, which undoes 12 committed iterations."
    )


def test_an_incident_that_ends_the_job_is_told_with_its_outcome():
    narrator = Narrator()
    error = {"member": "node0/0#1", "step": 4, "error": "KeyError: 'x'", "traceback": "..."}
    narrator.tell(typed({"event": "script_error", "at": 1.0, "generation": 0, **error}))
    told = narrator.tell(typed({"event": "finish", "at": 2.0, "outcome": "halted", "reason": ""}))
    (incident,) = narrator.history.incidents
    assert told == f"Incident: {incident}" and told.endswith("The job halted.")
