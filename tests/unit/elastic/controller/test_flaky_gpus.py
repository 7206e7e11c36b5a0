"""The ranks' real decisions and the controller find a GPU that fails now and then."""

from collections import Counter

import pytest
from megatron_stage import MegatronStage, shape_of
from msgspec import UNSET, msgpack, structs

from everstep.elastic.controller.results import flaky_gpus
from everstep.elastic.controller.results.error_counts import blame
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.bans import Ban
from everstep.elastic.protocol.journal.training import ErrorCountedEntry
from everstep.elastic.protocol.messages import Anomaly, Fence
from everstep.health.events import DeviceId
from everstep.trainer.megatron_loop.reruns.control import Control
from everstep.trainer.megatron_loop.reruns.decision import decide
from everstep.trainer.megatron_loop.reruns.diagnosis import Run
from everstep.trainer.megatron_loop.reruns.policy import Policy
from everstep.trainer.megatron_loop.reruns.replica_results import ReplicaResult
from everstep.trainer.numerics.backoff import Rise
from everstep.trainer.numerics.loss_curve import Point, Reading

FAULTY = DeviceId(1, 1)
HUGE = 1e12


class Job(MegatronStage):
    """A job on these `hosts`, whose journal begins with the errors of an `earlier` one."""

    def __init__(self, *args, hosts="abcd", earlier=None, has_norms=True, **kwargs):
        self._hosts = hosts
        self._earlier = earlier.effects if earlier else []
        self._has_norms = has_norms
        super().__init__(*args, **kwargs)

    def succeed(self):
        for entry in self._earlier:
            if isinstance(entry, ErrorCountedEntry):
                self._journaled.add(entry)
        super().succeed()

    def record(self, node, **fields):
        super().record(node, host=self._hosts[node], **fields)

    @property
    def training(self):
        return {member.device for member in self.ranks}

    @property
    def banned(self):
        return [name for ban in self.sent(FailureRecord)[-1].bans for name in ban.devices]

    def compute(self, step, faulty=None, of_data=1.0):
        """Run a step whose first replica gets the norm `of_data`, and return the verdict."""
        rows = [tuple(member for _, member in row) for row in self.plan.rows.values()]
        norms = {it: HUGE if faulty in (m.device for m in it) else 1.0 for it in rows}
        norms[rows[0]] = max(norms[rows[0]], of_data)
        norm = max(norms.values())
        kind = AnomalyKind.GRAD_NORM if norm > 5 else None
        reading = Reading(Point(step, 3.0, norm), kind, rise=Rise(1.0, norm), unexplained_rise=HUGE)
        replicas = [ReplicaResult(it, 3.0, norms[it] * self._has_norms) for it in rows]
        run = Run(kind, replicas, reading, control=Control(passed_before=True))
        policy = Policy(self.reruns, 3)
        rerun = self.plan.pending_rerun
        if rerun and rerun.step == step:
            found = decide(run, step, rerun, policy)
        else:
            found = policy.at_first_sight(reading, can_repeat=True)
        which = self.plan.generation, self.ranks[0], step, 2, AnomalyKind.GRAD_NORM
        times = self.now, self.now
        facts = {"has_stopped": found.stops_ranks, "seen": run.seen, "passed_control": True}
        anomaly = Anomaly(*which, *found, *times, **facts)
        self.report(anomaly.member.device.node, anomaly)
        self.reported = anomaly
        if not found.stops_ranks:
            self.commit(step)
        self.wait()
        if self.controller.generation > self.plan.generation:
            self.answer()
            self.run()
        return found

    def fail_once(self, step, faulty=FAULTY, since_snapshot=1):
        self.commit(step - since_snapshot)
        self.compute(step, faulty)
        assert self.compute(step)[:2] == ("transient", "continue")

    def diagnose(self, step, **cause):
        """Return the number of GPUs, the diagnosis and the remedy for each run of a step."""
        self.commit(step - 1)
        runs = []
        while not runs or runs[-1][-1] == "redo":
            runs.append((len(self.ranks), *self.compute(step, **cause)[:2]))
        return runs


@pytest.mark.parametrize("successors", [False, True])
def test_a_replica_leaves_at_its_third_transient_spike(successors):
    job = Job(successors=successors)
    for step in 20, 40, 60:
        assert FAULTY in job.training
        job.fail_once(step)
    assert {device.node for device in job.training} == {0, 2}


def test_spikes_that_vanish_with_other_weights_only_make_the_next_rerun_exact():
    job = Job()
    watched = []
    for step in range(20, 120, 20):
        job.fail_once(step, since_snapshot=5)
        watched.append(job.plan.megatron.watch_until > job.now)
    assert watched == [False, False, True, True, True]
    assert not job.banned


@pytest.mark.parametrize(
    ("share", "own", "others", "is_blamed"),
    [(1, 99, 0, False), (1 / 2, 20, 0, False), (1 / 64, 5, 0, True), (1 / 64, 5, 40, False)],
)
def test_inexact_reruns_blame_only_what_chance_cannot_explain(share, own, others, is_blamed):
    common = {"anomaly": "", "seen_at": 0.0, "is_exact": False, "has_repeated": False}
    names = Counter(other=others, own=own).elements()
    errors = [
        ErrorCountedEntry(gpus=(name,), share=share, is_huge=True, **common) for name in names
    ]
    assert bool(blame(errors, 3)) == is_blamed


def test_counts_and_bans_follow_a_host_through_requeues():
    first = Job()
    first.fail_once(20)
    first.fail_once(40)
    second = Job(hosts="xyb", earlier=first)
    second.fail_once(60)
    assert not second.banned
    second.fail_once(80, DeviceId(2, 1))
    assert second.banned == ["node2/0", "node2/1"]

    second.effects += first.effects
    third = Job(hosts="bxy", earlier=second)
    assert {device.node for device in third.training} == {1, 2}


def test_replicas_take_turns_if_nothing_names_one():
    job = Job(has_norms=False)
    for step in range(20, 220, 20):
        if FAULTY in job.training:
            job.fail_once(step)
    assert job.banned == ["node1/0", "node1/1"]


@pytest.mark.parametrize("has_norms", [False, True])
def test_a_ban_is_on_trial_only_while_other_suspects_train(has_norms, monkeypatch):
    monkeypatch.setattr(flaky_gpus, "ON_TRIAL", "a reworded remedy")
    job = Job(has_norms=has_norms)
    for step in range(20, 220, 20):
        job.fail_once(step)
        if job.banned:
            break
    (ban,) = job.sent(FailureRecord)[-1].bans
    assert bool(ban.is_on_trial) is not has_norms


@pytest.mark.parametrize(
    ("remedy", "is_on_trial"),
    [
        ("other suspects still train, so if the errors stop, have these GPUs checked", True),
        ("find the faulty GPU with `everstep health check`, and add spares meanwhile", UNSET),
    ],
)
def test_a_ban_stored_by_0_8_is_on_trial_if_its_remedy_says_so(remedy, is_on_trial):
    stored = {"subject": "gpus", "source": "wrong_results", "reason": "", "remedy": remedy}
    assert msgpack.decode(msgpack.encode(stored), type=Ban).is_on_trial is is_on_trial


@pytest.mark.parametrize("successors", [False, True])
def test_a_spike_of_the_data_is_kept_only_from_a_run_on_all_gpus(successors):
    job = Job(successors=successors)
    assert job.diagnose(20, of_data=9.0) == [
        (6, "undecided", "redo"),
        (6, "undecided", "redo"),
        (4, "correct", "redo"),
        (6, "correct", "continue"),
    ]
    assert not job.banned and not job.entries("error_counted")


def test_a_replica_must_also_fail_in_the_smaller_layout():
    job = Job()
    runs = job.diagnose(20, faulty=FAULTY)
    assert [gpus for gpus, *_ in runs] == [6, 6, 4, 4, 4]
    assert {it.member.device.node for it in job.sent(Fence)} == {FAULTY.node}


def test_a_spike_that_depends_on_the_layouts_random_numbers_blames_nobody():
    job = Job()
    job.commit(19)
    found = [job.compute(20, of_data=norm) for norm in (99.0, 99.0, 1.0, 1.0)]
    assert found[-1][:3] == ("transient", "continue", ())
    assert not job.banned and not job.sent(Fence)


def test_suspects_that_take_turns_try_the_layout_in_which_the_spike_vanished():
    job = Job(shape_of(replicas=4), has_norms=False)
    job.commit(19)
    for replicas, norm in (4, 99.0), (4, 99.0), (2, 99.0), (3, 1.0), (3, 1.0):
        assert len(job.plan.rows) == replicas
        job.compute(20, of_data=norm)
    assert not job.banned and not job.sent(Fence)


def test_an_error_counts_once_if_a_failure_follows_its_rerun():
    job = Job(spares=2)
    job.commit(19)
    job.compute(20, FAULTY)
    job.commit = lambda _: None
    job.compute(20)
    job.kill(DeviceId(2, 0))
    job.answer()
    assert job.plan.pending_rerun.is_counted


def test_a_spike_of_the_data_does_not_excuse_a_faulty_gpu():
    job = Job()
    job.diagnose(20, faulty=FAULTY, of_data=9.0)
    assert job.banned == ["node1/0", "node1/1"]


@pytest.mark.parametrize("slot", range(4))
def test_one_spare_stands_in_for_each_gpu_of_the_only_replica(slot):
    job = Job(shape_of(tensor=4, replicas=1), spares=1)
    faulty = job.ranks[slot].device
    assert job.diagnose(20, faulty=faulty)[-1][1] == "persistent"
    assert job.banned + [str(it.member.device) for it in job.sent(Fence)] == [str(faulty)]


def test_a_spike_is_trained_on_if_no_other_gpu_can_repeat_it():
    job = Job(shape_of(replicas=1))
    assert job.diagnose(20, of_data=9.0)[-1] == (2, "undecided", "continue")


def test_a_new_leader_does_not_count_an_error_again_that_a_returning_node_reports():
    job = Job()
    job.fail_once(20)
    late = structs.replace(job.reported, member=job.ranks[-1])
    job.kill(FAULTY)
    job.answer()
    job.run()
    job.succeed()
    job.report(late.member.device.node, late)
    assert len(job.entries("error_counted")) == 1
