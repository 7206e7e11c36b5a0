"""A run's GPUs, goodput and incidents, in TensorBoard's own files and a mock of W&B."""

from __future__ import annotations

import json
import re
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
from journals import complete
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.utils.tensorboard import SummaryWriter

from benchmarks import age
from everstep.elastic.protocol.messages import StepDone, StepMetrics
from everstep.elastic.run_files.cached_stats import CachedStats, read_stats
from everstep.elastic.run_files.ownership import is_ours
from everstep.elastic.run_files.status import job_status
from everstep.trainer.features.metrics import run_follower
from everstep.trainer.features.metrics.loggers import Loggers
from everstep.trainer.features.metrics.run_follower import WRITTEN, RunFollower
from tests.support.curves import curve, texts


class Run:
    """Appends to the files of a job whose iterations take a second. It has trained ten."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.at = 0.0
        self.generation = self.step = 0
        self.summary_updates: list[dict[str, str]] = []
        (folder / "logs/loggers").mkdir(parents=True)
        self.entry("start", job="gpt", loop="megatron", workers=2, obstacles={})
        self.plan(0)
        self.train(10)

    def _append(self, name, fields):
        with (self.folder / name).open("a") as file:
            print(json.dumps({"at": self.at, "generation": self.generation} | fields), file=file)

    def entry(self, event, **fields):
        self.at += 0.001
        self._append(
            "journal.jsonl", complete({"event": event, "generation": self.generation, **fields})
        )

    def plan(self, step):
        self.generation += 1
        self.step = step
        layout = {"slots": {}, "degrees": [[1], [1]], "batch_split": [4, 4], "snapshot_copies": 1}
        self.entry("plan", action="CONTINUE", resume_step=step, **layout)
        self.at += 5
        self.entry("phase_done", phase="resume", done_at=self.at)

    def train(self, iterations):
        for number in range(iterations):
            self.at += 1
            self._append("steps.jsonl", {"step": self.step, "seconds": 1.0, "loss": 1.0})
            if not number:
                self.entry("resumed", step=self.step)
            self.step += 1

    def fail(self, evidence="killed", kind="process_exit", member="node1/0#1"):
        who = {"id": str(self.at), "device": "node1/0", "member": member, "placed": True}
        when = {"detected_at": self.at, "at_step": self.step}
        self.entry("failure", kind=kind, severity="fatal", evidence=evidence, **who, **when)

    def recover(self, **failure):
        self.fail(**failure)
        self.plan(self.step)
        self.train(2)

    def follower(self):
        """The follower of a new last rank."""
        return RunFollower(self.folder, 2, lambda: self.at)

    def poll(self, follower):
        wandb = SimpleNamespace(summary=SimpleNamespace(update=self.summary_updates.append))
        return follower.poll(str(self.folder / "curves"), wandb)

    @property
    def summary(self):
        """The lines that W&B's summary has."""
        return [*{tag: line for it in self.summary_updates for tag, line in it.items()}.values()]

    @property
    def status(self):
        return job_status(read_stats(self.folder, self.at), self.at)


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def test_an_incident_is_logged_once_it_is_over_and_not_again_by_later_ranks(run):
    run.fail()
    run.plan(10)
    run.poll(second := run.follower())
    assert not texts(run.folder) and not run.summary
    run.train(2)
    run.poll(second)
    run.poll(second)
    assert len(run.summary_updates) == 1
    # This rank is lost before it has seen the second incident end.
    run.recover()
    run.recover()
    run.poll(run.follower())
    run.entry("finish", outcome="saved")
    run.entry("restart", loop="megatron", obstacles={})
    run.poll(run.follower())
    lines = [str(incident) for incident in run.status.incidents]
    assert texts(run.folder) == [*zip((11, 13, 15), lines, strict=True)]
    assert run.summary == lines and "Training resumed after" in lines[0]
    assert is_ours(run.folder, WRITTEN)


def test_cutting_megatrons_event_files_keeps_the_incidents(run):
    run.recover()
    for first, last in (10, 14), (8, 9):
        loggers = Loggers(run.folder / "logs/loggers", follower=run.follower())
        loggers.follow_tensorboard(writer := SummaryWriter(str(run.folder / "curves")))
        loggers.begin(first)
        for step in range(first, last):
            metrics = StepMetrics(1.0, 1.0, 800, "")
            loggers.add_speed(StepDone(1, None, 0, step, metrics, None, None, 0, 1.0, 1), 1, 0)
            loggers.mark(step + 1)
        loggers.close()
        writer.close()
    assert curve(run.folder, "everstep/gpus_in_use") == [(9, 2)]
    assert [step for step, _ in texts(run.folder)] == [11]


def test_each_rollback_has_a_line_at_the_iteration_that_it_returns_to(run):
    run.entry("rollback", step=9, resume_step=6, data=[6, 8], reason="the loss spiked")
    run.entry("rollback", step=8, resume_step=8, data=[8, 8], only_skips=True)
    run.entry("rollback", step=7, resume_step=0, data=None, request="1")
    run.poll(run.follower())
    when = "1970-01-01 00:00:15 UTC: The job rolled back"
    assert texts(run.folder) == [
        (6, f"{when} from iteration 10 to iteration 6: the loss spiked. Skipped iterations: 7-9."),
        (0, f"{when} to the start on request."),
    ]
    assert len(run.summary) == 2


def test_a_warning_is_logged_only_once_no_failure_has_followed_it(run):
    run.fail("too hot", kind="thermal", member=None)
    run.poll(follower := run.follower())
    assert not texts(run.folder)
    run.train(11)
    run.poll(follower)
    assert texts(run.folder) == [(11, str(run.status.incidents[0]))]


def test_a_later_outcome_replaces_the_text_under_the_same_tag_and_iteration(run):
    run.entry("checkpoint_given_up", step=9, reason="disk full", failures=1)
    run.train(11)
    run.poll(follower := run.follower())
    run.entry("checkpoint", step=20)
    run.poll(follower)
    (first, _), (second, line) = texts(run.folder)
    assert first == second == 10 and "later saved iteration 21" in line
    assert run.summary == [line]


def test_tensorboard_lists_incidents_before_the_first_of_megatrons_flags(run):
    run.recover()
    run.poll(run.follower())
    (tag,) = EventAccumulator(str(run.folder / "curves/incidents")).Reload().Tags()["tensors"]
    assert tag < "_is_global_batch_size_explicitly_specified"


def test_tensorboard_shows_an_error_with_markup_as_status_does(run):
    run.recover(evidence=r"<class 'A'> in __init__: a*b*c & [x](y) `z` \_")
    run.poll(run.follower())
    assert texts(run.folder) == [(11, str(run.status.incidents[0]))]


def test_a_secret_in_an_error_reaches_neither_logger(run, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hunter2hunter2")
    run.recover(evidence="hunter2hunter2 was refused")
    run.poll(run.follower())
    assert run.summary == [text for _, text in texts(run.folder)]
    assert "[redacted] was refused" in run.summary[0]


def test_goodput_is_that_of_status_and_has_no_point_without_new_steps(run):
    run.poll(follower := run.follower())
    before = follower.take_scalars()["everstep/goodput"]
    run.recover()
    run.poll(follower)
    after = run.status.goodput
    assert follower.take_scalars() == {"everstep/gpus_in_use": 2, "everstep/goodput": after}
    assert 0 < after < before
    run.at += 100
    run.poll(follower)
    assert follower.take_scalars() == {"everstep/gpus_in_use": 2}


def test_an_error_warns_once_and_the_incident_is_logged_later(run, capsys):
    run.recover()
    (run.folder / "curves").touch()
    follower = run.follower()
    assert not run.poll(follower) and not run.poll(follower)
    assert capsys.readouterr().err.count("WARNING") == 1
    assert "everstep/goodput" in follower.take_scalars() and len(run.summary) == 1
    (run.folder / "curves").unlink()
    assert run.poll(follower) and len(texts(run.folder)) == 1


def test_training_and_the_end_of_a_plan_do_not_wait_for_storage_that_hangs(run, monkeypatch):
    answers = threading.Event()
    hangs = threading.Event()
    monkeypatch.setattr(CachedStats, "read", lambda *_: hangs.set() or answers.wait())
    monkeypatch.setattr(run_follower, "STOP_SECONDS", 0.0)
    loggers = Loggers(run.folder / "logs/loggers", follower=(follower := run.follower()))
    loggers.follow_tensorboard(SummaryWriter(str(run.folder / "curves")))
    loggers.begin(10)
    hangs.wait()
    metrics = StepMetrics(1.0, 1.0, 800, "")
    loggers.add_speed(StepDone(1, None, 0, 10, metrics, None, None, 0, 1.0, 1), 1, 0)
    loggers.plan_ends()
    assert curve(run.folder, "everstep/gpus_in_use") == [(11, 2)]
    assert follower._thread.is_alive()
    answers.set()
    follower._thread.join()


def test_a_rank_reads_no_more_of_an_old_run_than_of_a_young_one(tmp_path):
    def read_so_far():
        return int(re.search(r"rchar: (\d+)", Path("/proc/thread-self/io").read_text())[1])

    read = []
    for iterations in 15_000, 45_000:
        (run_dir := tmp_path / str(iterations)).mkdir()
        age.write_run(run_dir, iterations)
        before = read_so_far()
        assert RunFollower(run_dir, 2, lambda: 0.0).poll(None, None)
        read.append(read_so_far() - before)
    assert 0 < read[1] < 1.1 * read[0]
