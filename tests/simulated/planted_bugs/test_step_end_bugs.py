"""Planted bugs in `decide_step_end`: each is found, by the invariant that it breaks."""

import pytest
from violations import first_violation

from everstep.trainer.votes import step_end
from everstep.trainer.votes.step_end import Then

UNFINISHED = "completed, but the script ended with"
UNASKED = "Megatron exited after iteration"
# The right decision, the wrong one, and the violation.
BUGS = {
    "a pause passes for the last step": (Then.PAUSE, Then.FINISH, UNFINISHED),
    "a pause exits": (Then.PAUSE, Then.EXIT, UNASKED),
    "the last step passes for an early exit": (Then.FINISH, Then.EXIT, UNASKED),
}


@pytest.mark.parametrize(("right", "wrong", "expected"), BUGS.values(), ids=BUGS)
def test_a_wrong_end_of_a_step_is_found(monkeypatch, right, wrong, expected):
    decide = step_end.decide_step_end

    def decide_wrongly(conditions):
        end = decide(conditions)
        return end._replace(then=wrong) if end.then is right else end

    monkeypatch.setattr(step_end, "decide_step_end", decide_wrongly)
    assert expected in first_violation(seeds=200)[0]
