"""A slowdown is shown for as long as it lasts, and what ordinary jobs do is no slowdown."""

import json
import random

import msgspec
import pytest

from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.run_files import cached_stats
from everstep.elastic.run_files.attention import Urgency, attention_for
from everstep.elastic.run_files.full_speed import FullSpeed, Strength
from everstep.elastic.run_files.speed_record import Slowdown
from everstep.elastic.run_files.status import job_status
from everstep.elastic.run_files.workloads import Workload, Workloads
from everstep.trainer.views.report import report
from everstep.trainer.views.status_rows import status_rows
from tests.unit.elastic.run_files.scripted_run import Run

LAUNCH = {"command_digest": "a", "code": {"pretrain.py": "1", "model.py": "1"}}
EDITED = {"code": {"pretrain.py": "1", "model.py": "2"}, "changed_code": ["model.py"]}
HALF_SPEED = Slowdown(20.0, 10.0)


class Job(Run):
    """A running job, whose readers continue from each other's caches."""

    def __init__(self, run_dir, **launch):
        super().__init__()
        self.run_dir = run_dir
        self.journal[0] |= LAUNCH | launch

    def plan(self, *args, **kwargs):
        return super().plan(*args, **kwargs).entry("running", generation=self.generation)

    def steps(self, number, seconds, **kwargs):
        return super().steps(number, seconds, **{"gpus": 8, "gpu_type": "NVIDIA H200"} | kwargs)

    def requeue(self, throughput=1.0, **launch):
        self.at += 1.0
        return self.entry("restart", **LAUNCH | launch).plan(throughput)

    def status(self):
        for name, entries in ("journal.jsonl", self.journal), ("steps.jsonl", self.lines):
            (self.run_dir / name).write_text("".join(json.dumps(each) + "\n" for each in entries))
        return job_status(cached_stats.read_stats(self.run_dir, self.at), self.at)

    def check_half_speed(self):
        status = self.status()
        assert str(status.slowdown) == str(HALF_SPEED)
        assert status.goodput_last_hour == pytest.approx(0.5, abs=0.01)
        assert attention_for(status, self.at).urgency is Urgency.SOON

    def check_full_speed(self):
        status = self.status()
        assert status.slowdown is None
        assert status.goodput_last_hour > 0.95
        assert attention_for(status, self.at).urgency is Urgency.NONE


@pytest.fixture
def job(tmp_path, monkeypatch):
    """A job that has trained for an hour at 10 s per step."""
    monkeypatch.setattr(cached_stats, "WORTH_BYTES", 0)
    return Job(tmp_path).steps(360, 10.0)


def test_status_and_report_show_a_slowdown_until_it_ends(job):
    job.steps(200, 20.0).check_half_speed()
    job.entry("took_over", generation=1, step=560).steps(3940, 20.0).check_half_speed()
    assert job.status().goodput == pytest.approx(0.52, abs=0.005)
    line = "20 s per iteration instead of 10 s"
    assert dict(status_rows(job.status(), job.at))["slowdown"] == line
    assert line in report(job.run_dir)
    assert job.steps(100, 10.0).status().slowdown is None
    job.steps(300, 10.0).check_full_speed()
    assert "slowdown</dt>" not in report(job.run_dir)


def test_each_new_leader_serves_the_full_speed_from_the_cache(job):
    for _ in range(2):
        job.steps(500, 20.0).status()
        metrics = JobMetrics("1")
        read = [metrics.add(entry) for entry in metrics.unread(job.run_dir)]
        values = {it.name: it.value for family in metrics.collect(job.at) for it in family.samples}
        assert values["everstep_full_speed_step_seconds"] == pytest.approx(10.0)
    assert len(read) == 500


def test_a_mild_slowdown_is_shown_after_an_hour(job):
    assert job.steps(200, 12.0).status().slowdown is None
    assert job.steps(200, 12.0).status().slowdown
    assert job.steps(2000, 12.0).status().goodput_last_hour == pytest.approx(10 / 12, abs=0.01)


def test_a_creeping_slowdown_is_compared_with_the_beginning(job):
    for tenths in range(100, 200):
        job.steps(50, tenths / 10)
    job.steps(200, 20.0).check_half_speed()


def test_a_job_that_began_slowly_learns_its_full_speed(tmp_path):
    Job(tmp_path).steps(1000, 20.0).steps(350, 10.0).steps(300, 20.0).check_half_speed()


@pytest.mark.parametrize("launch", [{}, {"code": {"pretrain.py": "1"}}], ids=["all", "some_files"])
def test_full_speed_carries_over_to_allocations_with_the_same_work(job, launch):
    for _ in range(3):
        job.requeue(**launch).steps(400, 20.0).check_half_speed()


@pytest.mark.parametrize(
    ("launch", "line"),
    [
        ({"command_digest": "b"}, {}),
        (EDITED, {}),
        ({}, {"gpu_type": "NVIDIA H100 80GB HBM3"}),
        ({}, {"gpus": 4}),
    ],
    ids=["command", "code", "gpu_type", "gpus"],
)
def test_other_work_has_its_own_full_speed_and_erases_no_earlier_one(job, launch, line):
    job.requeue(**launch).steps(400, 20.0, **line).check_full_speed()
    job.requeue(changed_code=launch.get("changed_code", [])).steps(400, 20.0).check_half_speed()


def test_the_full_speed_of_an_update_carries_over_with_the_update(tmp_path):
    job = Job(tmp_path).steps(400, 5.0).entry("update_applied", id="u", settings={}).plan()
    job.steps(400, 10.0).check_full_speed()
    job.requeue(update={"id": "u", "settings": {}}).steps(400, 20.0).check_half_speed()


def test_missing_gpus_are_no_slowdown(job):
    status = job.requeue(0.7).steps(400, 20.0).status()
    assert status.slowdown is None
    assert status.time_breakdown["degraded"] == pytest.approx(4000, rel=0.01)


def test_a_job_that_never_had_all_its_gpus_can_slow_down(job):
    status = job.requeue(0.97, command_digest="b").steps(400, 10.0).steps(900, 20.0).status()
    assert str(status.slowdown) == str(HALF_SPEED)
    assert status.goodput_last_hour == pytest.approx(0.485, abs=0.01)


def test_a_few_fast_windows_set_no_record(job):
    job.steps(200, 8.0).steps(800, 10.0).check_full_speed()


def test_a_requeue_that_cures_a_slowdown_ends_it_within_a_window(job):
    assert job.steps(230, 20.0).requeue().steps(55, 10.0).status().slowdown is None


@pytest.mark.parametrize(
    ("before", "after"),
    [([10, 10, 20], [20, 20, 40]), ([1] * 7 + [9], [2] * 7 + [18]), ([10], [10, 10, 10, 40, 40])],
)
def test_uneven_steps_hide_no_slowdown(before, after):
    speed = FullSpeed()
    speed.add(before * 500, Strength())
    assert speed.slowdown is None
    speed.add(after * 2000, Strength())
    assert speed.slowdown and speed.seconds == pytest.approx(before[0], rel=0.01)


def test_half_speed_in_the_warm_up_of_an_moe_stays_a_slowdown(tmp_path):
    status = Job(tmp_path, is_moe=True).steps(800, 10.0).steps(1000, 20.0).status()
    assert status.slowdown and status.goodput_last_hour < 0.8


def test_a_smaller_size_is_no_slowdown(job):
    job.plan(full_replicas=2).steps(400, 20.0, gpus=4).check_full_speed()


def test_a_batch_ramp_is_no_slowdown(job):
    for samples in range(200, 2200, 100):
        job.steps(110, samples / 10, samples=samples).check_full_speed()


def test_skipped_iterations_set_no_record(job):
    job.steps(300, 0.001).steps(400, 10.0).check_full_speed()


def test_iterations_without_a_line_set_no_record(job):
    job.steps(2000, 0.001).steps(400, 10.0)
    del job.lines[360:2360]
    job.check_full_speed()


@pytest.mark.parametrize("first", [7.0, 20.0], ids=["gets_slower", "gets_faster"])
def test_the_warm_up_of_an_moe_is_no_slowdown_and_hides_no_later_one(tmp_path, first):
    job = Job(tmp_path, is_moe=True).steps(300, first)
    for part in range(10):
        job.steps(60, first + (10.0 - first) * part / 10).check_full_speed()
    job.steps(500, 10.0).check_full_speed()
    job.steps(1000, 20.0).check_half_speed()


def test_jitter_over_500_000_steps_is_no_slowdown_and_takes_no_memory():
    draw = random.Random(0)
    speed = FullSpeed()
    for _ in range(1000):
        times = [10.0 * draw.lognormvariate(0.0, 0.15) for _ in range(500)]
        productive = 0.0
        for first in range(0, 500, 50):
            productive += sum(speed.add(times[first : first + 50], Strength()))
            assert speed.slowdown is None
        assert productive > 0.9 * sum(times)
    assert len(msgspec.msgpack.encode(speed)) < 7000


def test_many_workloads_take_bounded_memory():
    workloads = Workloads()
    for batch in range(1000):
        workloads.use(Workload(batch=batch))
    assert len(msgspec.msgpack.encode(workloads)) < 100_000
