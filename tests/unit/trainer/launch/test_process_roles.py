"""Which node an agent serves, as cluster managers say it."""

from __future__ import annotations

import pytest

from everstep.trainer.launch.starting.roles import node_number


@pytest.mark.parametrize(
    ("node", "environment", "host", "number"),
    [
        ("3", {"EVERSTEP_NODE": "5"}, "run1-agent-7", 3),
        ("auto", {"EVERSTEP_NODE": "5", "JOB_COMPLETION_INDEX": "6"}, "run1-agent-7", 5),
        ("auto", {"JOB_COMPLETION_INDEX": "6"}, "run1-agent-7", 6),
        ("auto", {}, "run1-agent-7", 7),
        ("auto", {}, "host12", 12),
    ],
)
def test_the_first_source_that_is_there_gives_the_number(
    node: str, environment: dict[str, str], host: str, number: int
) -> None:
    assert node_number(node, environment, host) == number


@pytest.mark.parametrize(
    ("node", "environment", "message"),
    [
        (
            "auto",
            {},
            "EVERSTEP_NODE, JOB_COMPLETION_INDEX are not set, and the host name login does",
        ),
        ("auto", {"EVERSTEP_NODE": "x"}, "EVERSTEP_NODE is 'x', but must be a number"),
        ("first", {}, "Write a number, or auto"),
    ],
)
def test_a_node_without_a_number_is_refused(
    node: str, environment: dict[str, str], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        node_number(node, environment, "login")
