"""Whole recoveries as text that a person can read, performed by one controller and by many.

A new scenario is a new file in its loop's folder in `transcripts`.
`transcript` describes the format, and `megatron_grammar` and `own_loop_grammar` have the commands.
EVERSTEP_REWRITE=1 rewrites the output in the files; read the difference before you keep it.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from megatron_grammar import MEGATRON_LOOP
from own_loop_grammar import COMMANDS, OWN_LOOP
from stage import Stage
from transcript import IMPOSSIBLE, TranscriptError, perform

from everstep.elastic.controller.phases import Phase
from everstep.elastic.protocol.topology import Member

FOLDER = Path(__file__).parent / "transcripts"
GRAMMARS = {"megatron_loop": MEGATRON_LOOP, "own_loop": OWN_LOOP}
REWRITE = os.environ.get("EVERSTEP_REWRITE") == "1"


def for_transcripts_of(loop: str) -> pytest.MarkDecorator:
    paths = sorted(FOLDER.glob(f"{loop}/*.txt"))
    return pytest.mark.parametrize("path", paths, ids=lambda it: f"{it.parent.name}/{it.stem}")


@for_transcripts_of("*")
def test_a_controller_does_what_the_transcript_says(path: Path) -> None:
    text, _ = perform(path.read_text(), path.name, GRAMMARS[path.parent.name])
    if REWRITE:
        path.write_text(text)
    assert text == path.read_text()
    assert IMPOSSIBLE not in text


def test_an_event_that_the_controller_did_not_allow_is_marked_in_the_output() -> None:
    text, _ = perform("job replicas=2\n1 the ranks stop\n", "scenario.txt", MEGATRON_LOOP)
    assert text.endswith(f"{IMPOSSIBLE}the ranks were not told to stop\n")


def known_steps(stage: Stage) -> dict[Member, int]:
    """What the controller knows to be committed."""
    return {
        member: step for member, step in stage.controller._job.commits.steps.items() if step >= 0
    }


@for_transcripts_of("own_loop")
def test_a_transcript_ends_alike_if_every_event_meets_another_controller(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, one = perform(path.read_text(), path.name, OWN_LOOP)
    monkeypatch.setattr(Stage, "successors", True)
    _, many = perform(path.read_text(), path.name, OWN_LOOP)
    assert many.controller.phase is one.controller.phase
    assert many.controller.generation == one.controller.generation
    assert many.controller.plans == one.controller.plans
    if one.controller.phase is not Phase.HALTED:
        assert known_steps(many) == known_steps(one)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("3 node0/0#1 explodes", "no command"),
        ("node1 is gone", "no command"),
        ("1 tick", "it is 2 s already"),
        ("3 all finish lunch", "'lunch' is not a valid RecoveryPhase"),
        ("3 step 4 by all", "there is no plan yet"),
        ("job tensor=2", "no command"),
        ("3 step 4 by somebody", "'somebody' is not `all`, and no list"),
        ("3 node0 answers 2: asleep by node0/0#1", "'asleep' is none of: nothing, committed STEP"),
    ],
)
def test_a_line_that_is_not_understood_is_named_with_file_and_number(
    line: str, problem: str
) -> None:
    text = f"# Two nodes.\njob replicas=2\n\n2 node0 has ready: node0/0#1, node0/1#1\n{line}\n"
    with pytest.raises(TranscriptError) as caught:
        perform(text, "scenario.txt", OWN_LOOP)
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
        perform(f"{line}\n", "scenario.txt", OWN_LOOP)
