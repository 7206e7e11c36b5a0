"""A collective ends at its timeout, and all other waits keep their time.

Each rank has a real watch and its own node's hang detector, on a made-up clock and stack.
"""

from importlib.util import find_spec
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec import structs

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.workers.stalls import Stalls
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.health.heartbeat import Activity
from everstep.health.liveness import Liveness
from everstep.trainer.features.hangs import stack_snapshot, watch
from everstep.trainer.features.in_place.communicators.status import GroupTimeout

LIMITS, TICK = HealthConfig(), 10
TIMEOUT, INITIAL = 60, LIMITS.progress_initial_seconds
BARRIER = "/packages/torch/distributed/distributed_c10d.py:1 barrier"
COMPILES = "/packages/triton/compiler/compiler.py:1 compile"
BUILDS, SLEEPS = "/home/user/pretrain.py:1 build", "/home/user/pretrain.py:2 sleep"
LOADS = f"{find_spec('everstep.trainer.features.snapshots.shards.restore').origin}:1 load"


class Job:
    """Two ranks, of which the one that is being looked at is in `frame`."""

    def __init__(self):
        self.now, self.frame, self.collectives = 0.0, "", 0
        self.groups = [GroupTimeout("world", TIMEOUT, False)]
        self.plan = SimpleNamespace(generation=1, resume_step=0, is_in_place=False, guests=())
        self.members = [Member(DeviceId(node, 0), 1) for node in range(2)]
        self.watches, self.nodes, self.reported = [], [], {}
        self.stalls = Stalls()
        self.stalls.watch(1)

    def start(self):
        for rank, member in enumerate(self.members):
            spec = Mock(member=member, health=LIMITS)
            assignment = SimpleNamespace(spec=spec, plan=self.plan, rank=rank, guest=None)
            assignment.megatron = SimpleNamespace(hung_steps=())
            self.watches.append(it := watch.RankMonitor(Mock(), assignment, Mock(), lambda: 0))
            it._waits.timeout_at_start = it._waits.timeout_after_first_step = TIMEOUT
            self.nodes.append(Liveness(LIMITS, 0.0))
            self.nodes[-1].started(*member, 0.0)

    def show(self, activity, step=None):
        for each in self.watches:
            each.show(activity, step)

    def hangs_within(self, seconds, *frames):
        for _ in range(int(seconds / TICK)):
            self.now += TICK
            for rank, frame in enumerate(frames):
                self.frame = frame
                self._report(rank)
            if self.stalls.cause(self.members, self.now, 0.0):
                return True
        return False

    def hangs_after(self, seconds, *frames):
        return not self.hangs_within(seconds, *frames) and self.hangs_within(2 * TICK, *frames)

    def _report(self, rank):
        it, node = self.watches[rank], self.nodes[rank]
        beat = structs.replace(it._log.heartbeat(self.now), stack_snapshot=it._locate())
        node.observe(beat, self.now)
        stall = node.stalled()
        if (gist := stall and stall.gist) != self.reported.get(rank):
            self.reported[rank] = gist
            self.stalls.record_stall(rank, stall)


@pytest.fixture
def job(monkeypatch):
    job = Job()
    for name in "RankFaults", "OwnTime", "Profiler", "HeartbeatSender", "current_stream":
        monkeypatch.setattr(watch, name, Mock())
    monkeypatch.setattr(watch, "ENVIRONMENT", {})
    monkeypatch.setattr("torch.distributed.is_initialized", lambda: False)
    for module in watch, stack_snapshot:
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: job.now))
    monkeypatch.setattr(stack_snapshot, "around", Mock())
    monkeypatch.setattr(stack_snapshot, "training_frames", lambda: [job.frame])
    monkeypatch.setattr(stack_snapshot.HostWork, "is_under_way", lambda _: job.frame == BUILDS)
    monkeypatch.setattr(stack_snapshot.Locator, "_is_gpu_idle", lambda _: True)
    status = SimpleNamespace(
        timeouts=lambda: job.groups,
        collectives_begun=lambda: {"world": job.collectives},
        first_unfinished=dict,
    )
    monkeypatch.setattr(stack_snapshot, "status", status)
    job.start()
    return job


@pytest.mark.parametrize("activity", ["rebuild", "reshard", "computing", "validation", "saving"])
@pytest.mark.parametrize("is_in_place", [False, True])
def test_a_collective_without_a_learned_deadline_ends_at_its_timeout(job, activity, is_in_place):
    job.plan.is_in_place = is_in_place
    job.show(Activity(activity), 0 if activity == "computing" else None)
    assert job.hangs_after(TIMEOUT, BARRIER, BARRIER)


@pytest.mark.parametrize(("work", "blamed"), [(SLEEPS, [1]), (BUILDS, []), (COMPILES, [])])
def test_a_rank_that_misses_a_collective_is_blamed_only_if_it_is_idle(job, work, blamed):
    assert not job.hangs_within(5 * TIMEOUT, SLEEPS, SLEEPS)
    assert job.hangs_after(TIMEOUT, BARRIER, work)
    assert [rank.rank for rank in job.stalls.hang.named] == blamed


@pytest.mark.parametrize("work", [SLEEPS, BUILDS, COMPILES])
def test_a_start_without_a_pending_collective_keeps_its_time(job, work):
    assert job.hangs_after(INITIAL, work, work)


def test_each_collective_has_its_own_time(job):
    for job.collectives in range(5):
        assert not job.hangs_within(TIMEOUT, BARRIER, BARRIER)


@pytest.mark.parametrize(
    ("work", "plan"),
    [(LOADS, {}), (BUILDS, {"is_in_place": True}), (COMPILES, {"guests": ["a guest"]})],
)
def test_the_timeout_begins_after_a_wait_that_everstep_has_added(job, work, plan):
    vars(job.plan).update(plan)
    assert not job.hangs_within(10 * TIMEOUT, BARRIER, work)
    assert job.hangs_after(TIMEOUT, BARRIER, BARRIER)


def test_a_guest_waits_through_a_long_save_but_not_through_its_hung_collective(job):
    job.watches[0].show(Activity.SAVING)
    job.watches[1].show(Activity.AWAITING_STEP)
    assert not job.hangs_within(10 * TIMEOUT, BUILDS, BARRIER)
    assert job.hangs_after(TIMEOUT, BARRIER, BARRIER)


@pytest.mark.parametrize("had_expired", [False, True])
def test_a_group_with_a_longer_timeout_keeps_it(job, had_expired):
    job.groups = [GroupTimeout("world", TIMEOUT, had_expired), GroupTimeout("own", 5000, False)]
    assert job.hangs_after(5000, BARRIER, SLEEPS)


def test_a_longer_timeout_does_not_extend_that_of_another_group(job):
    job.groups.append(GroupTimeout("own", 5000, False))
    assert not job.hangs_within(TIMEOUT, BARRIER, BARRIER)
    job.groups[0] = GroupTimeout("world", TIMEOUT, True)
    assert job.hangs_within(TICK, BARRIER, BARRIER)


def test_the_timeout_after_init_applies_from_the_second_step(job):
    for each in job.watches:
        each._waits.timeout_at_start = 600
    job.show(Activity.COMPUTING, 0)
    assert not job.hangs_within(600, BARRIER, BARRIER)
    job.show(Activity.COMPUTING, 1)
    assert job.hangs_after(TIMEOUT, BARRIER, BARRIER)
