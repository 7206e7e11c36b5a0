"""A command without hooks is never said to train, and its crash loop raises an alarm."""

import pytest
from journals import typed

from everstep.elastic.leader.news import News, Sight, for_launch
from everstep.elastic.run_files.attention import attention_for
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.lost_time import lost_time
from everstep.elastic.run_files.status import job_status
from everstep.trainer.views.status_text import status_text

LAUNCH = {"job": "gpt", "loop": "megatron", "workers": 1, "obstacles": {"hooks": "its own loop"}}


class Job:
    """A job that writes its journal as the controller does, and the messages that it earns."""

    def __init__(self):
        self.stats = JobStats()
        self.now = 1000.0
        self.generation = 0
        self.write("start", **LAUNCH)
        self.news = News(for_launch(None, self.sight()))

    def write(self, event, **fields):
        self.stats.add(typed({"event": event, "at": self.now, **fields}))

    def sight(self):
        status = job_status(self.stats, self.now)
        attention = attention_for(status, self.now)
        return Sight(status, attention, self.stats.started_at, self.stats.history.incidents)

    def runs(self, seconds):
        self.generation += 1
        layout = {"slots": {"replica 0 slot 0": "node0/0#1"}, "degrees": [[1]], "throughput": 1.0}
        self.write("plan", generation=self.generation, action="CONTINUE", **layout)
        self.write("running", generation=self.generation)
        for second in range(1, seconds + 1):
            self.now += 1
            if second % 300 == 0:
                self.write("still_running", generation=self.generation)
            self.news.look(self.sight(), self.now)

    def fails(self):
        error = {"generation": self.generation, "member": "node0/0#1", "error": "no extension"}
        self.write("quiesce")
        self.write("attempt_failed", kind="exception", detected_at=self.now, **error)
        self.now += 2

    @property
    def subjects(self):
        return [message.summary.partition(".")[0] for message in self.news.record.outbox]

    @property
    def text(self):
        sight = self.sight()
        return " ".join(status_text(sight.status, sight.attention, self.now).split())


@pytest.fixture
def job():
    return Job()


@pytest.mark.parametrize("seconds", [20, 280])
def test_crash_loop_is_one_incident_and_one_alarm(job, seconds):
    for _ in range(10):
        job.runs(seconds)
        job.fails()
    job.runs(seconds)
    assert job.subjects == ["gpt: not training, action needed now"]
    assert "training No, trying again" in job.text and "10 times in a row" in job.text


def test_restart_is_announced_once_the_command_has_lasted(job):
    job.runs(20)
    job.fails()
    job.runs(290)
    assert not job.subjects and not job.sight().attention.is_training
    assert "None needed. The command was restarted" in job.text
    job.fails()
    job.runs(330)
    assert job.subjects == [
        "gpt: not training, action needed now",
        "gpt: running, no action needed",
    ]
    assert job.sight().attention.is_training


def test_slow_crash_loop_is_not_called_training(job):
    for _ in range(3):
        job.runs(400)
        assert job.text.startswith("gpt: running training Unknown") and "recovered" not in job.text
        job.fails()
    assert job.subjects == ["gpt: running, no action needed"] * 2


def test_next_launch_neither_keeps_the_alarm_nor_calls_it_off_at_once(job):
    for _ in range(3):
        job.runs(20)
        job.fails()
    job.write("finish", outcome="halted")
    job.news.end(job.sight(), job.now)
    job.write("restart", **LAUNCH)
    job.news = News(for_launch(job.news.record, job.sight()))
    job.runs(290)
    assert "None needed" in job.text and not job.subjects


def test_completed_command_has_no_open_incident(job):
    job.runs(20)
    job.fails()
    job.runs(20)
    job.write("finish", outcome="completed")
    (incident,) = job.stats.history.incidents
    assert not incident.is_open and incident.seconds == 2


def test_crash_loop_that_halts_is_lost_time(job):
    for _ in range(3):
        job.runs(98)
        job.fails()
    job.write("finish", outcome="halted")
    (cost,) = lost_time(job.stats, 0.0, job.now, is_silent=False).incidents
    assert cost.gpu_hours * 3600 == pytest.approx(202)
