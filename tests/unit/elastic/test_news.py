"""Which messages notify.command gets."""

import pytest
from msgspec.structs import replace

from everstep.elastic.leader.news import HOLD_SECONDS, News, Sight, for_launch, is_due
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.run_files.attention import attention_for
from everstep.elastic.run_files.incident import KILLED, SAVE, Incident
from everstep.elastic.run_files.job_stats import Condition, JobStats
from everstep.elastic.run_files.status import LostGpu, job_status

LOST = (LostGpu("node0/1", "host7", kind="xid"),)


class Job:
    """A job whose status a test sets, and the messages that it earns."""

    def __init__(self):
        self.now = 1000.0
        self.incidents = []
        self.checkpoints = []
        self.launch(None)

    def launch(self, record):
        self.now += 1
        self.launched_at = self.now
        self.status = job_status(JobStats(job="llama"), 0.0)
        self.news = News(for_launch(record, self.sight()))
        self.stays(5, Condition.STEPPING)

    def sight(self):
        status = replace(self.status, incidents=tuple(self.incidents), since=self.now)
        attention = attention_for(status, self.now)
        return Sight(status, attention, self.launched_at, self.incidents, self.checkpoints)

    def stays(self, seconds, condition, **fields):
        self.status = replace(self.status, condition=condition, **fields)
        for _ in range(int(seconds)):
            self.now += 1
            self.news.look(self.sight(), self.now)

    def fails(self, kind="xid", **fields):
        self.incidents.append(Incident(at=self.now, kind=kind, cause="it broke", **fields))
        return self.incidents[-1]

    def saves(self, iteration):
        entry = CheckpointEntry(at=self.now, step=iteration - 1, generation=1, bytes=1)
        self.checkpoints.append(entry)

    def ends(self, condition):
        self.status = replace(self.status, condition=condition)
        self.news.end(self.sight(), self.now)

    def deliver(self):
        messages = self.news.record.outbox
        for message in messages:
            self.news.finish(message, "", self.now)
        return [(it.event, it.urgency, it.is_routine, it.iteration) for it in messages]


@pytest.fixture
def job():
    return Job()


def lose_gpu(job, recovery_seconds=20):
    incident = job.fails(host="host7")
    job.stays(recovery_seconds, Condition.RECOVERING, lost_gpus=LOST)
    job.stays(15, Condition.DEGRADED)
    incident.seconds = 1.0
    job.stays(600, Condition.DEGRADED)


@pytest.mark.parametrize("recovery_seconds", [1, 600])
def test_a_lost_gpu_is_one_message(job, recovery_seconds):
    lose_gpu(job, recovery_seconds)
    summary = job.news.record.outbox[0].summary
    assert summary == "llama: training, action needed soon. Incident on host7: it broke."
    assert job.deliver() == [("incident", "soon", False, None)]


def test_a_process_that_is_replaced_raises_no_urgency(job):
    job.fails("process_exit", seconds=1.0)
    lost = (LostGpu("node0/1", "host7", since=job.now, kind="process_exit"),)
    job.stays(60, Condition.DEGRADED, lost_gpus=lost)
    job.stays(600, Condition.STEPPING, lost_gpus=())
    assert job.deliver() == [("incident", "none", False, None)]


def test_a_full_disk_is_one_message_and_so_is_its_repair(job):
    incident = job.fails(SAVE, stopped_training=False)
    job.stays(600, Condition.STEPPING, failed_saves=1)
    assert job.deliver() == [("urgency", "now", False, None)]
    incident.response = "later saved"
    job.stays(600, Condition.STEPPING, failed_saves=0)
    assert job.deliver() == [("incident", "none", False, None)]


def test_a_halt_with_a_save_is_one_message_that_has_the_checkpoint(job):
    job.fails("exception")
    job.stays(60, Condition.RECOVERING, repeated_failure="again")
    job.saves(7)
    job.stays(2, Condition.RECOVERING)
    job.ends(Condition.HALTED)
    job.ends(Condition.HALTED)
    assert job.deliver() == [("end", "now", False, 7)]


def test_a_job_that_keeps_failing_is_told_once_without_settling(job):
    job.fails("exception")
    job.stays(HOLD_SECONDS + 2, Condition.RECOVERING, repeated_failure="again")
    assert job.deliver() == [("urgency", "now", False, None)]
    for _ in range(100):
        job.stays(30, Condition.RECOVERING, repeated_failure=None)
        job.stays(30, Condition.STEPPING, repeated_failure="again")
    assert not job.deliver()


def test_trouble_that_passes_during_a_long_start_is_no_alarm(job):
    job.stays(30, Condition.STARTING, missing_workers=8, pods=("node1: Pending",))
    job.stays(600, Condition.STARTING, missing_workers=0, pods=())
    job.stays(600, Condition.STEPPING)
    assert not job.deliver()


def test_flapping_urgency_does_not_flood_and_never_hides_an_alarm(job):
    for _ in range(600):
        job.stays(30, Condition.STEPPING, failed_saves=1)
        assert job.news.record.urgency == "now"
        job.stays(30, Condition.STEPPING, failed_saves=0)
    assert len(job.deliver()) <= 10 * 6
    job.stays(1800, Condition.STEPPING)
    assert job.news.record.urgency == "none"


def test_each_checkpoint_is_in_one_message(job):
    for iteration, seconds in (1, 60), (2, 1), (3, 0):
        job.saves(iteration)
        job.stays(seconds, Condition.STEPPING)
    job.ends(Condition.COMPLETED)
    routine = [("checkpoint", "none", True, iteration) for iteration in (1, 2)]
    assert job.deliver() == [*routine, ("end", "none", False, 3)]


def test_checkpoints_that_are_not_due_yet_are_never_skipped(job):
    for iteration in range(1, 14):
        job.saves(iteration)
        job.stays(1, Condition.STEPPING)
    assert not job.news.surplus(job.now)
    assert [message.iteration for message in job.news.surplus(job.now + 60)] == [2, 3]


def test_a_checkpoint_that_a_new_leader_journals_again_is_not_repeated(job):
    for _ in range(2):
        job.saves(1)
        job.stays(20, Condition.STEPPING)
    assert len(job.deliver()) == 1


def test_a_new_leader_tells_only_what_its_predecessor_has_not(job):
    lose_gpu(job)
    job.deliver()
    job.fails(seconds=1.0)
    job.stays(2, Condition.DEGRADED)
    for expected in [("incident", "soon", False, None)], []:
        job.news = News(job.news.record)
        job.stays(600, Condition.DEGRADED)
        assert job.deliver() == expected


def test_a_requeue_is_routine_and_the_next_launch_repeats_nothing(job):
    lose_gpu(job)
    job.deliver()
    job.saves(5)
    job.ends(Condition.SAVED)
    assert job.deliver() == [("end", "soon", True, 5)]
    job.launch(job.news.record)
    job.stays(600, Condition.DEGRADED, lost_gpus=LOST)
    assert not job.deliver()


def test_a_requeue_with_an_untold_incident_is_not_routine(job):
    job.fails()
    job.ends(Condition.SAVED)
    assert job.news.record.outbox[0].summary.endswith("Incident: it broke.")
    assert job.deliver() == [("end", "none", False, None)]


def test_the_next_launch_hands_over_a_checkpoint_whose_command_was_cut_off(job):
    job.saves(5)
    job.ends(Condition.SAVED)
    job.launch(job.news.record)
    assert job.deliver() == [("checkpoint", "none", True, 5)]


def test_a_launch_after_a_halt_calls_off_the_alarm_without_repeating_the_incident(job):
    incident = job.fails("exception")
    job.ends(Condition.HALTED)
    job.deliver()
    job.launch(job.news.record)
    incident.seconds = 1.0
    job.stays(600, Condition.STEPPING)
    assert job.deliver() == [("urgency", "none", False, None)]


@pytest.mark.parametrize("has_record", [True, False])
def test_a_launch_tells_of_a_kill_but_of_nothing_older(job, has_record):
    job.saves(5)
    lose_gpu(job)
    job.stays(600, Condition.STEPPING, lost_gpus=())
    job.deliver()
    kill = job.fails(KILLED)
    job.launch(job.news.record if has_record else None)
    kill.seconds = 1.0
    job.stays(600, Condition.STEPPING)
    assert job.deliver() == [("incident", "none", False, None)]


def test_a_success_for_a_checkpoint_does_not_hide_a_broken_pager(job):
    lose_gpu(job)
    job.news.finish(job.news.record.outbox[0], "no mail", job.now, retry=False)
    job.saves(5)
    job.stays(20, Condition.DEGRADED)
    job.deliver()
    assert job.news.record.problem == "no mail"
    job.ends(Condition.COMPLETED)
    job.deliver()
    assert not job.news.record.problem


def test_the_summary_is_one_short_line_whatever_the_job_says(job):
    job.fails(seconds=1.0).cause = "a\0b\r\nBcc: c\x1b\udc80" + "d" * 1000
    job.stays(20, Condition.STEPPING)
    summary = job.news.record.outbox[0].summary
    assert summary.isprintable() and len(summary) == 200


def test_a_failed_alarm_is_tried_twice_more_after_a_pause(job):
    lose_gpu(job)
    for _ in range(2):
        job.news.finish(job.news.record.outbox[0], "no mail", job.now)
        (again,) = job.news.record.outbox
        assert not is_due(again, job.now + 59, has_ended=False)
        assert is_due(again, job.now + 3, has_ended=True)
        job.stays(60, Condition.DEGRADED)
        assert is_due(again, job.now, has_ended=False)
    job.news.finish(again, "no mail", job.now)
    assert not job.deliver()


@pytest.mark.parametrize("fails_late", [False, True])
def test_a_failed_alarm_is_not_repeated_after_it_is_called_off(job, fails_late):
    job.stays(20, Condition.STEPPING, failed_saves=1)
    (alarm,) = job.news.record.outbox
    job.stays(20 if fails_late else 0, Condition.STEPPING, failed_saves=0)
    job.news.finish(alarm, "no mail", job.now)
    job.stays(20, Condition.STEPPING)
    assert job.deliver() == [("urgency", "none", False, None)]


def test_a_failed_routine_message_is_not_repeated(job):
    job.saves(5)
    job.stays(20, Condition.STEPPING)
    job.news.finish(job.news.record.outbox[0], "no space", job.now)
    assert not job.deliver()


def test_a_preemption_with_unsaved_steps_and_its_requeue_are_one_message(job):
    job.stays(5, Condition.STEPPING, step=9)
    job.ends(Condition.INTERRUPTED)
    assert job.deliver() == [("end", "soon", False, None)]
    job.launch(job.news.record)
    job.stays(600, Condition.STEPPING)
    assert not job.deliver()
