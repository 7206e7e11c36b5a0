"""What two ranks do together about a step in which one of them has a spike."""

from concurrent.futures import ThreadPoolExecutor
from math import inf, nan
from threading import Barrier
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
import torch

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.proofs import CheckLevel
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.trainer.adapter.features import name_in_bans
from everstep.trainer.adapter.own_bugs import bug_in
from everstep.trainer.features.numerics.judging.loss_curve import Point, Reading, Rise
from everstep.trainer.features.numerics.replay.feature import REPLAYS
from everstep.trainer.features.numerics.replay.step import Run, Step
from everstep.trainer.features.numerics.replays import WATCHED_STEPS, Replays
from everstep.trainer.rank.error_reports import ends_worker

WORKERS = [Member(DeviceId(0, index), 1) for index in range(2)]
NORMAL = Run((4.0, 1.0), 1.0)
SPIKE = Run((4.0, 300.0), 300.0)
NAN = Run((nan, nan), inf)


class Abandoned(Exception):
    pass


class Job:
    def __init__(self, rerun=None, **settings):
        self.reading = None
        self._ballots, self._barrier = [(), ()], Barrier(2, timeout=60)
        self.products = [MagicMock(wait_for_proofs=list) for _ in WORKERS]
        self.reruns = Mock(step_spoiled=Mock(side_effect=Abandoned))
        self.reruns.evidence.mean_loss.return_value = 4.0
        plan = Mock(pending_rerun=rerun, resume_step=0, megatron_rank=int)
        plan.whole_placement = list(enumerate(WORKERS))
        config, setup = Mock(rerun=RerunConfig(**settings)), Mock(check_level=CheckLevel())
        self.ranks = [
            Replays(
                Mock(rank=rank, plan=plan, config=config, megatron=setup),
                MagicMock(),
                Mock(cast=lambda _, flags, rank=rank: self._cast(rank, flags)),
                self.products[rank],
                self.reruns,
                lambda: self.reading,
            )
            for rank in range(2)
        ]

    def _cast(self, rank, flags):
        self._ballots[rank] = flags
        self._barrier.wait()
        result = SimpleNamespace(flags={*self._ballots[0], *self._ballots[1]})
        self._barrier.wait()
        return Mock(result=lambda: result)

    def run(self, first, *replays, number=20, is_redone=True, **traits):
        """Let rank 1 have these results, and return how many replays and redos each rank made."""
        traits = {"number": number, "has_own_code": False, "why_impossible": ""} | traits
        steps = [
            Mock(first=runs[0], replay=Mock(side_effect=runs[1:]), **traits)
            for runs in ([NORMAL] * 5, [first, *replays])
        ]
        for step in steps:
            step.redo.return_value = is_redone
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(Replays.step_rose, self.ranks, steps))
        (counts,) = {(step.replay.call_count, step.redo.call_count) for step in steps}
        return counts


def test_a_spike_that_repeats_is_kept_and_the_next_one_is_not_replayed():
    job = Job()
    assert job.run(SPIKE, SPIKE) == (1, 0)
    assert job.reruns.step_kept.call_args.args[1][:3] == ("correct", "continue", ())
    assert job.run(SPIKE, number=21) == (0, 0)


def test_a_finite_spike_that_the_replays_lack_is_kept_and_names_no_gpu():
    job = Job()
    assert job.run(SPIKE, NORMAL, NORMAL) == (2, 0)
    job.reruns.step_redone.assert_not_called()
    found = job.reruns.step_kept.call_args.args[1]
    assert found[:3] == ("undecided", "continue", ()) and "node0" not in found.reason


@pytest.mark.parametrize(
    ("first", "kind", "value"),
    [
        (Run((4.0, inf), inf), "inf", "a gradient norm of inf (1 "),
        (NAN, "nan", "a mean output of nan (4 "),
    ],
)
def test_a_nan_that_the_replays_lack_is_redone_and_reported_with_its_gpu(first, kind, value):
    job = Job()
    assert job.run(first, NORMAL, NORMAL) == (2, 1)
    step, reported_kind, found = job.reruns.step_redone.call_args.args
    assert (step, reported_kind, *found[:3]) == (20, kind, "transient", "redo", (WORKERS[1],))
    assert f"had loss 4 and wrong values on rank 1 (node0/1), such as {value}" in found.reason


def test_a_nan_that_the_replays_cannot_settle_hides_no_later_one():
    job, huge = Job(), Run((4.0, 1e9), 1e9)
    assert job.run(NAN, NORMAL, huge, NORMAL, huge) == (4, 0)
    assert job.run(NAN, NORMAL, NORMAL, number=21) == (2, 1)


def test_a_redo_that_fails_blames_no_gpu():
    job = Job()
    assert job.run(NAN, NORMAL, NORMAL, is_redone=False) == (2, 1)
    job.reruns.step_redone.assert_not_called()


def test_a_nan_that_repeats_is_left_to_the_rerun_on_other_gpus():
    job = Job()
    assert job.run(NAN, NAN) == (1, 0)
    assert job.reruns.mock_calls == []


def test_the_gpu_with_the_proofs_is_blamed_and_not_the_one_with_the_spike():
    job = Job()
    job.products[0].wait_for_proofs = lambda: [Mock()] * 3
    with pytest.raises(Abandoned):
        job.run(SPIKE, SPIKE)
    assert job.reruns.step_spoiled.call_args.args[2][:3] == ("persistent", "redo", (WORKERS[0],))


@pytest.mark.parametrize("traits", [{"has_own_code": True}, {"why_impossible": "it is"}])
def test_no_rank_replays_what_one_of_them_must_not(traits):
    assert Job().run(SPIKE, **traits) == (0, 0)


def test_a_rerun_from_a_snapshot_is_not_replayed():
    rank = Job(rerun=Mock(step=20)).ranks[0]
    assert [rank.fires(step, inf, has_own_code=False) for step in (19, 20)] == [True, False]


@pytest.mark.parametrize("traits", [(True, True), (True, False), (False, False)])
def test_ranks_with_different_installations_get_the_same_answer(traits):
    with ThreadPoolExecutor(2) as threads:
        assert {*threads.map(Replays.holds_everywhere, Job().ranks, traits)} == {all(traits)}


def raised_by_replay(error):
    with pytest.raises(Exception) as raised:
        Step.replay(Mock(_replay=Mock(side_effect=error)))
    return raised.value


@pytest.mark.parametrize(
    "error",
    [
        torch.OutOfMemoryError("CUDA out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED"),
        MemoryError(),
        ValueError(),
    ],
)
def test_a_replay_that_raises_or_lacks_memory_costs_only_the_replays(error):
    raised = raised_by_replay(error)
    assert not ends_worker(raised) and bug_in(raised).feature == name_in_bans(REPLAYS)


def test_a_gpu_that_fails_in_a_replay_is_examined():
    raised = raised_by_replay(RuntimeError("CUDA error: uncorrectable ECC error encountered"))
    assert ends_worker(raised) and bug_in(raised) is None


def test_a_step_waits_for_the_gpu_only_after_a_sign_of_trouble_or_for_a_policy():
    job = Job()
    rank = job.ranks[0]
    job.reading = calm = Reading(Point(19, 4.0, 4.0), rise=Rise(1.0, 4.0))
    assert not rank.may_wait(20)
    job.reading = calm._replace(rise=Rise(1.0, 5.0))
    assert rank.may_wait(21)
    job.reading = calm
    assert [rank.may_wait(step + WATCHED_STEPS) for step in (20, 21)] == [True, False]
    assert Job(on_correct_result="halt").ranks[0].may_wait(20)
    assert Job(rerun=Mock(step=5)).ranks[0].may_wait(20)
