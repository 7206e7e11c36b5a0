"""The controller's part in the test on other GPUs, with ranks that report as they are told."""

import pytest
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy, WrongRun
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import GpusBlamedEntry
from everstep.elastic.protocol.messages import Anomaly, Fence, Quiesce, SaveRequested

DAY = 86_400.0


class Job(MegatronStage):
    """A job on these `hosts`, in a run whose `earlier` allocation may have blamed GPUs."""

    def __init__(self, *args, hosts="abcd", earlier=None, **kwargs):
        self._hosts = hosts
        effects = earlier.effects if earlier else []
        journaled = Journaled(it for it in effects if isinstance(it, GpusBlamedEntry))
        super().__init__(*args, journaled=journaled, **kwargs)

    def record(self, node, **fields):
        super().record(node, host=self._hosts[node], **fields)

    @property
    def nodes(self):
        return {member.device.node for member in self.ranks}

    @property
    def bans(self):
        records = self.sent(FailureRecord)
        return [(it.what, bool(it.is_on_trial)) for it in records[-1].bans] if records else []

    def on(self, node):
        return tuple(member for member in self.ranks if member.device.node == node)

    def finds(self, step, diagnosis, remedy, suspects=(), *, has_stopped=None):
        stops = remedy is Remedy.REDO if has_stopped is None else has_stopped
        which = self.plan.generation, self.ranks[0], step, 0, AnomalyKind.NAN
        seen = WrongRun() if diagnosis is Diagnosis.UNDECIDED else None
        found = diagnosis, remedy, suspects, "a NaN", self.now, self.now, step, stops, seen
        self.report(self.ranks[0].device.node, Anomaly(*which, *found))
        self.wait()
        if stops:
            self.answer()
            self.run()

    def moves(self, step, suspects):
        """A NaN repeats on `suspects`, until a plan runs without some of them."""
        self.commit(step - 1)
        for _ in range(2):
            self.finds(step, Diagnosis.UNDECIDED, Remedy.REDO, suspects)
        assert self.plan.pending_rerun.has_moved

    def blames(self, step, suspects):
        """Like `moves`, and the NaN is then gone."""
        self.moves(step, suspects)
        rerun = self.plan.pending_rerun
        remedy = Remedy.CONTINUE if rerun.untested else Remedy.FENCE
        self.finds(step, Diagnosis.PERSISTENT, remedy, rerun.suspects)
        self.commit(step)
        self.wait()


def test_redo_inside_the_step_is_journaled_and_stops_no_rank():
    job = Job()
    for step in range(20, 40):
        job.commit(step - 1)
        job.finds(step, Diagnosis.TRANSIENT, Remedy.REDO, job.on(1)[:1], has_stopped=False)
    assert len(job.entries("anomaly")) == 20
    assert not (job.sent(Quiesce) or job.sent(Fence) or job.bans)


@pytest.mark.parametrize(("hours", "nodes"), [(23, {1, 2}), (25, {0, 1, 2})])
def test_blamed_gpus_stay_out_for_a_day_under_other_node_numbers(hours, nodes):
    first = Job()
    first.blames(20, first.on(1))
    assert {it.member.device.node for it in first.sent(Fence)} == {1}
    assert Job(hosts="bxy", earlier=first, now=hours * DAY / 24).nodes == nodes


def test_blamed_gpus_train_with_a_ban_if_the_job_needs_them():
    first = Job()
    first.blames(20, first.on(1))
    second = Job(shape_of(fewest_replicas=3), earlier=first)
    second.commit(0)
    second.wait()
    (ban,) = second.sent(FailureRecord)[-1].bans
    assert second.nodes == {0, 1, 2} and ban.is_in_use


@pytest.mark.parametrize("successors", [False, True])
def test_part_of_the_suspects_is_banned_until_a_later_test_blames_others(successors):
    job = Job(shape_of(tensor=4, replicas=1), spares=2, successors=successors)
    job.blames(20, tuple(job.ranks))
    assert job.bans == [("node0/0, node0/1", True)] and not job.sent(Fence)

    job.blames(40, job.on(0))
    assert [str(it.member.device) for it in job.sent(Fence)][-2:] == ["node0/2", "node0/3"]
    assert not job.bans
    requeued = Job(job.shape, spares=2, earlier=job)
    assert requeued.bans == [("node0/2, node0/3", False)]


@pytest.mark.parametrize("successors", [False, True])
@pytest.mark.parametrize(
    ("replicas", "per_node", "across_nodes"),
    [(2, 4, True), (2, 8, False), (4, 4, False), (4, 4, True), (4, 8, False)],
)
@pytest.mark.parametrize(("lost", "count"), [(0, 1), (0, 4), (1, 1), (1, 2), (2, 1), (2, 2)])
def test_suspects_get_ranks_in_the_layout_that_was_normal_without_them(
    lost, count, replicas, per_node, across_nodes, successors
):
    guests = GuestRules(degrees=(1, 2, 3, 4), always=True)
    shape = shape_of(4, replicas=replicas, batch=48, across_nodes=across_nodes, guests=guests)
    job = Job(shape, per_node=per_node, successors=successors)
    job.commit(4)
    for device in job.devices[::-1][:lost]:
        job.kill(device)
        job.answer()
        job.run()
    assert bool(job.plan.guests) == bool(lost)
    suspects = tuple(job.ranks[:count])
    job.moves(20, suspects)
    without = job.plan
    assert without.pending_rerun.lacks_control

    job.finds(20, Diagnosis.UNDECIDED, Remedy.REDO)
    assert job.plan.members.issuperset(suspects)
    assert (len(job.ranks), job.plan.batch_split) == (len(without.members), without.batch_split)


def test_gpu_that_stands_in_is_not_banned_for_one_proof():
    job = Job()
    job.moves(20, job.on(1))
    job.finds(20, Diagnosis.PERSISTENT, Remedy.REDO, job.on(2))
    assert not (job.bans or job.entries("gpus_blamed"))


@pytest.mark.parametrize(
    ("seen", "outcome"),
    [(None, "failed_on_result_validation"), (WrongRun(), "resume_to_disambiguate")],
)
def test_halt_asks_for_other_gpus_only_after_a_rerun(seen, outcome):
    job = Job()
    job.commit(19)
    found = AnomalyKind.SPIKE, Diagnosis.UNDECIDED, Remedy.HALT, (), "a spike", 0.0, 0.0, 20, True
    job.report(0, Anomaly(1, job.ranks[0], 20, 0, *found, seen))
    assert job.sent(SaveRequested)[-1].outcome == outcome
