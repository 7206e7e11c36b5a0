"""A planted bug in the scaling of a job is found."""

from scaling_world import ScaledWorld
from violations import first_violation

from everstep.elastic.controller.state.scaling import Scaling


def test_a_leader_that_knows_only_the_newest_request_is_found(monkeypatch):
    """If that one was refused, the job forgets the size that it was asked for."""
    take_over = Scaling.take_over
    monkeypatch.setattr(Scaling, "take_over", lambda self, _, *more: take_over(self, None, *more))
    assert "a refusal changes" in first_violation(world=ScaledWorld)[0]
