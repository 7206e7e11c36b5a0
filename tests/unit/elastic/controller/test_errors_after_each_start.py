"""An exception that follows each start alike, as from a graph's capture, is a repeated error."""

from itertools import pairwise
from types import SimpleNamespace

import pytest

from everstep.elastic.controller.policy.history import History
from everstep.elastic.protocol.attempts import Attempt, Error, ErrorKind


@pytest.mark.parametrize(
    ("steps", "is_repeated"),
    [((30, 60, 90), True), ((30, 60), False), ((30, 61, 90), False), ((500, 1000, 1500), False)],
)
def test_steps_since_the_start_are_compared(steps, is_repeated):
    attempts = [
        Attempt(
            generation=generation,
            error=Error(ErrorKind.EXCEPTION, "cannot be captured", 0.0, step=failed),
            committed=failed - 1,
            has_trained=True,
            replicas=1,
            gpus=1,
            first_step=first,
        )
        for generation, (first, failed) in enumerate(pairwise((0, *steps)), 1)
    ]
    assert History(attempts, SimpleNamespace(sees_steps=True)).is_repeated == is_repeated
