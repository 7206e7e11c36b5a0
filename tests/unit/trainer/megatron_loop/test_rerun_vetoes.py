"""A rerun that the user has not asked for happens only if it cannot change the job."""

import json
import math
import random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader

from everstep.elastic.config.numerics import RerunConfig, SpikeConfig
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.trainer.megatron_loop.adapter import hooks, library
from everstep.trainer.megatron_loop.adapter.snapshots.external_loaders import ExternalLoaders
from everstep.trainer.megatron_loop.metrics import loss_history
from everstep.trainer.megatron_loop.reruns.policy import Policy
from everstep.trainer.megatron_loop.reruns.suspect_steps import SuspectSteps, Withheld
from everstep.trainer.megatron_loop.reruns.vetoes import Vetoes
from everstep.trainer.numerics.backoff import Backoff
from everstep.trainer.numerics.loss_curve import LossCurve, Point, Reading

SPIKE = Reading(Point(50, 3.0, 9e3), AnomalyKind.GRAD_NORM, None, 1, 50, unexplained_rise=9e3)
NAN = SPIKE._replace(point=Point(50, 3.0, math.nan), kind=AnomalyKind.NAN)


@pytest.fixture(autouse=True)
def megatron(monkeypatch):
    monkeypatch.setattr(library, "current", lambda: Mock(arguments=SimpleNamespace))
    yield
    hooks.detach_all()


def suspect_steps(others_veto="", choice=None):
    votes = Mock(then=lambda work: work())
    votes.cast.return_value.result.return_value.flags = {"", others_veto}
    policy = Policy(RerunConfig(on_correct_result=choice), 3)
    objection = lambda it: policy.at_first_sight(it, can_repeat=True)  # noqa: E731
    return SuspectSteps(votes, policy, objection, lambda _: "", Mock()), votes


def test_a_healthy_step_gets_its_snapshot_without_a_vote_or_the_training_thread():
    (steps, votes), readings = suspect_steps(), [Reading(Point(50, 3.0, 1.0))]
    assert steps.proof(lambda: readings).result(0) is None
    assert steps.to_abandon(readings) is None
    votes.cast.assert_not_called()


def test_another_ranks_veto_releases_the_snapshot_of_a_spike():
    steps, votes = suspect_steps("the job is ending")
    proof = steps.proof(lambda: [SPIKE])
    assert not proof.done()
    assert steps.to_abandon([SPIKE]) is steps.to_abandon([SPIKE]) is proof.result(0) is None
    votes.cast.assert_called_once()


@pytest.mark.parametrize(
    ("reading", "veto", "choice"), [(SPIKE, "", None), (NAN, "no", None), (SPIKE, "no", "halt")]
)
def test_a_veto_stops_neither_a_policy_nor_the_rerun_of_a_nan(reading, veto, choice):
    steps, _ = suspect_steps(veto, choice)
    proof = steps.proof(lambda: [reading])
    assert steps.to_abandon([reading])
    assert isinstance(proof.exception(0), Withheld)


def test_a_failure_before_the_decision_leaves_no_thread_waiting():
    steps, _ = suspect_steps()
    proof = steps.proof(lambda: [SPIKE])
    steps.close()
    assert isinstance(proof.exception(0), Withheld)
    assert isinstance(steps.proof(Mock(side_effect=OSError)).exception(0), OSError)


def test_no_rerun_begins_near_an_exit():
    vetoes = Vetoes(gpus=1024, replicas=16)
    assert not vetoes.why_not_now(seconds_left=600, restart_seconds=120)
    assert "nearly over" in vetoes.why_not_now(seconds_left=300, restart_seconds=120)
    vetoes.is_in_unknown_save = True
    assert "no flag" in vetoes.why_not_now(math.inf, 120)
    vetoes.is_ending = True
    assert "ending" in vetoes.why_not_now(math.inf, 120)


class Samples:
    def __init__(self, noise):
        self.noise, self.random = noise, random.Random(0)

    def __len__(self):
        return 100

    def __getitem__(self, index):
        return {"tokens": torch.tensor([index + self.noise * self.random.random()])}


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("noise", [0, 1])
def test_random_samples_are_found_without_advancing_any_generator(noise):
    vetoes = Vetoes(gpus=1, replicas=1)
    samples, before = DataLoader(Samples(noise)).dataset, torch.get_rng_state()
    why = vetoes.why_inexact(Mock(loaders=ExternalLoaders()))
    assert why == noise * "the data set changes a sample each time it is read"
    assert samples.random.getstate() == random.Random(0).getstate()
    assert torch.get_rng_state().equal(before)


class Lines(Samples):
    def __init__(self, file):
        self.file = file

    def __getitem__(self, index):
        self.file.seek(index * 10_000)
        return torch.tensor(list(self.file.read(4)))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_random_collator_is_found_without_moving_the_data_sets_open_file(tmp_path):
    (tmp_path / "data").write_bytes(bytes(10**6))
    vetoes = Vetoes(gpus=1, replicas=1)
    with (tmp_path / "data").open("rb", buffering=0) as file:
        DataLoader(Lines(file), collate_fn=lambda samples: samples[0] + torch.rand(4))
        assert "changes a sample" in vetoes.why_inexact(Mock(loaders=ExternalLoaders()))
        assert file.tell() == 0


@pytest.mark.parametrize(
    ("iterable", "is_external", "is_vetoed"),
    [(iter([]), False, False), (iter([]), True, True), (Mock(), True, False)],
)
def test_an_external_loader_needs_a_state_and_a_passed_check(
    monkeypatch, iterable, is_external, is_vetoed
):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 1)
    loaders = ExternalLoaders()
    loaders.track([SimpleNamespace(iterable=iterable)], is_external=is_external)
    vetoes = Vetoes(gpus=1, replicas=1)
    reasons = [vetoes.why_inexact(Mock(loaders=loaders), passed) for passed in (True, None, False)]
    assert [*map(bool, reasons)] == [is_vetoed, is_external, True]


def test_the_backoff_is_restored_from_a_snapshot_or_from_the_steps_file(tmp_path):
    old = LossCurve(SpikeConfig())
    old.backoff = Backoff(500.0, 1.0, 20.0, True)
    line = {"step": 6, "loss": 3.0, "grad_norm": None, "rerun_backoff": old.backoff}
    (tmp_path / "steps.jsonl").write_text(json.dumps(line) + "\n")
    assignment = Mock(logs=tmp_path / "logs", megatron=Mock(trial=None))
    of_earlier_release = {loss_history.LOSS_CURVE: "[]"}
    for saved in (loss_history.encode(old), {}, of_earlier_release):
        new = LossCurve(SpikeConfig())
        loss_history.restore(new, assignment, saved, before=7)
        assert new.backoff == (Backoff() if saved is of_earlier_release else old.backoff)
