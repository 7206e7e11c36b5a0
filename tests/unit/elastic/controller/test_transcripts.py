"""Whole recoveries as text that a person can read.

A new scenario is a new file in `transcripts`. `transcript` describes the format, and
`megatron_grammar` has the commands. EVERSTEP_REWRITE=1 rewrites the output in the files; read the
difference before you keep it.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from megatron_grammar import COMMANDS, GRAMMAR
from transcript import IMPOSSIBLE, TranscriptError, perform

FOLDER = Path(__file__).parent / "transcripts"
REWRITE = os.environ.get("EVERSTEP_REWRITE") == "1"


@pytest.mark.parametrize("path", sorted(FOLDER.glob("*.txt")), ids=lambda it: it.stem)
def test_a_controller_does_what_the_transcript_says(path: Path) -> None:
    text, _ = perform(path.read_text(), path.name, GRAMMAR)
    if REWRITE:
        path.write_text(text)
    assert text == path.read_text()
    assert IMPOSSIBLE not in text


@pytest.mark.parametrize(
    "name",
    [
        "agent_gone_and_back",
        "agent_restarts_unseen",
        "drain_request_beside_a_draining_node",
        "drain_request_withdrawn",
        "draining_node_is_lost",
        "kill_while_the_ranks_start",
        "kill_while_the_ranks_stop",
        "late_record_of_a_node_that_left",
        "lost_connection_explained_by_a_kill",
        "node_drains_before_the_start",
        "silent_agent",
        "start_times_out",
        "start_with_fewer",
        "start_with_spares_for_a_late_node",
        "node_drains",
        "node_lost_and_back",
        "spare_replaces_a_gpu",
        "fewer_replicas_and_back",
        "start_to_finish",
        "stop_by_a_user",
        "kill_recovered_in_new_processes",
    ],
)
def test_a_transcript_ends_alike_if_every_event_meets_another_controller(name: str) -> None:
    text = (FOLDER / f"{name}.txt").read_text()
    _, one = perform(text, name, GRAMMAR)
    _, many = perform(text.replace("\njob", "\njob successors=1"), name, GRAMMAR)
    assert outcome(many) == outcome(one)


def outcome(stage):
    controller = stage.controller
    plans = [(it.generation, it.placement, it.resume_step) for it in controller.plans.values()]
    return controller.phase, controller.generation, plans


def test_an_event_that_the_controller_did_not_allow_is_marked_in_the_output() -> None:
    text, _ = perform("job replicas=2\n1 the ranks stop\n", "scenario.txt", GRAMMAR)
    assert text.endswith(f"{IMPOSSIBLE}the ranks were not told to stop\n")


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("3 node0/0 explodes", "no command"),
        ("node1 is gone", "no command"),
        ("1 tick", "it is 2 s already"),
        ("3 step 4 has a cold: correct, so skip", "'cold' is not a valid AnomalyKind"),
        ("job tensor=2", "no command"),
    ],
)
def test_a_line_that_is_not_understood_is_named_with_file_and_number(
    line: str, problem: str
) -> None:
    text = f"# Two nodes.\njob replicas=2\n\n2 the ranks start\n{line}\n"
    with pytest.raises(TranscriptError) as caught:
        perform(text, "scenario.txt", GRAMMAR)
    message = str(caught.value)
    assert message.startswith(f"scenario.txt:5: {line!r}: {problem}")
    if problem == "no command":
        assert all(form in message for form in COMMANDS)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("1 tick", "a job comes first"),
        ("job tensors=2", "unexpected keyword argument 'tensors'"),
        ("job tensor=2 with deadlines=1", "Extra inputs are not permitted"),
    ],
)
def test_a_transcript_begins_with_a_valid_job(line: str, problem: str) -> None:
    with pytest.raises(TranscriptError, match=rf"(?s)scenario.txt:1: '{line}': .*{problem}"):
        perform(f"{line}\n", "scenario.txt", GRAMMAR)
