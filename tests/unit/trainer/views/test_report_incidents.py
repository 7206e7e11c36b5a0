"""The report's table of incidents, and the iterations that its charts shade."""

from __future__ import annotations

import re
from html import unescape
from pathlib import Path

import pytest

from everstep.elastic.metrics.incident_metrics import incident_families
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.notices import TrainedNotice
from everstep.elastic.run_files.cached_stats import read_stats
from everstep.elastic.run_files.earlier_run import read_earlier
from everstep.elastic.run_files.run_dir import TRAINED
from everstep.trainer.views.last_error import last_error
from everstep.trainer.views.report import report
from everstep.trainer.views.status import StatusReader
from tests.unit.elastic.run_files.scripted_run import Run


class Job(Run):
    """A run whose methods count iterations from 1."""

    def __init__(self) -> None:
        super().__init__(slots={"replica 0 slot 0": "node0/0#1", "replica 1 slot 0": "node0/1#1"})
        self.journal[0]["loop"] = "megatron"

    def train_to(self, iteration: int) -> Job:
        first = len(self.lines)
        self.steps(1, 1.0).entry("resumed", generation=self.generation, step=first)
        return self.steps(iteration - first - 1, 1.0)

    def recover_from(self, iteration: int, **plan: object) -> Job:
        """Lose a GPU, and with it the iterations that were not yet committed."""
        self.fail()
        del self.lines[iteration:]
        return self.plan(resume_step=iteration, redone=True, **plan)

    def restore(self, iteration: int) -> Job:
        lost = len(self.lines) - iteration
        del self.lines[iteration:]
        self.plan(action="RESTORE", resume_step=iteration, lost_steps=lost)
        return self.entry("taken_back", generation=self.generation, step=iteration, steps=lost)

    def roll_back(self, iteration: int) -> Job:
        self.at += 1.0
        ended = {"generation": self.generation}
        reached = len(self.lines)
        self.entry("steps_corrupt", step=iteration, last_step=reached, **ended)
        return self.entry("rollback", step=reached, resume_step=iteration, request="a", **ended)

    def restart(self) -> Job:
        self.entry("finish", outcome="interrupted")
        self.at += 1.0
        return self.entry("restart", loop="megatron")


def section(page: str, title: str) -> str:
    return unescape(page.partition(f"<h2>{title}</h2>")[2].partition("<h2>")[0])


def shaded(page: str, chart: str = "Loss") -> list[str]:
    return re.findall(r"<g><title>iterations? ([\d-]+: \w+)", section(page, chart))


def marked(page: str, chart: str) -> list[str]:
    return re.findall(r'class="incident middle">(\d+)<', section(page, chart))


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    """Failures in iterations 11 and 26, a rollback from 30 to 20, and a failure in 28."""
    job = Job().train_to(10).recover_from(7, slots={"replica 1 slot 0": None})
    job.train_to(25).recover_from(18).train_to(30).roll_back(20).restore(20)
    return job.train_to(27).recover_from(27).train_to(40).write(tmp_path)


def test_one_table_has_each_incident_once_in_the_words_of_the_status(run_dir: Path) -> None:
    page = report(run_dir)
    table = section(page, "Incidents")
    lines = [str(incident) for incident in StatusReader(run_dir).read().incidents]
    assert re.findall(r'<td class="number">(\d)</td><td>(.*?)<', table) == [
        (str(number), line) for number, line in enumerate(lines, start=1)
    ]
    assert [unescape(page).count(line) for line in lines] == [1, 1, 1]
    assert table.count("<table>") == 1 and "Recoveries" not in page


@pytest.mark.parametrize("chart", ["Loss", "Throughput"])
def test_charts_shade_repeated_and_abandoned_iterations(run_dir: Path, chart: str) -> None:
    page = report(run_dir)
    # The second failure repeated 19-26, but the rollback has abandoned most of them.
    expected = ["21-30: abandoned", "8-11: repeated", "19-20: repeated", "28: repeated"]
    assert shaded(page, chart) == expected
    assert re.findall('class="key (.*?)"', section(page, chart)) == [
        "failed",
        "repeated",
        "abandoned",
    ]
    assert "iterations abandoned</dt><dd>10<" in page


def test_an_abandoned_incident_is_marked_in_time_but_not_on_the_curves(run_dir: Path) -> None:
    page = report(run_dir)
    assert marked(page, "Loss") == marked(page, "Throughput") == ["1", "3"]
    assert marked(page, "Ranks") == ["1", "2", "3"]
    assert re.findall(r"abandoned (iteration \d+)", section(page, "Incidents")) == ["iteration 26"]
    assert "rollback to iteration 20" in page


def test_the_chart_of_the_ranks_has_a_legend(run_dir: Path) -> None:
    legend = section(report(run_dir), "Ranks").partition('class="legend"')[2]
    assert re.findall('class="key (.*?)"', legend) == ["failed", "active", "empty", "steady"]


@pytest.mark.parametrize(
    ("resumed", "expected"), [(20, "21-25: repeated"), (10, "11-25: abandoned")]
)
def test_a_restart_abandons_iterations_only_if_it_passes_over_a_checkpoint(
    tmp_path: Path, resumed: int, expected: str
) -> None:
    job = Job().train_to(20).entry("checkpoint", step=19).train_to(25).restart()
    assert shaded(report(job.restore(resumed).train_to(30).write(tmp_path))) == [expected]


def test_a_rollback_of_a_stopped_job_is_shaded_once(tmp_path: Path) -> None:
    job = Job().train_to(20).entry("checkpoint", step=19).train_to(25).roll_back(10).restart()
    assert shaded(report(job.restore(10).train_to(30).write(tmp_path))) == ["11-25: abandoned"]


def test_a_run_without_incidents_has_no_shading(tmp_path: Path) -> None:
    page = report(Job().train_to(10).plan(resume_step=10).train_to(20).write(tmp_path))
    assert "polyline" in section(page, "Loss") and shaded(page) == []


def test_the_report_has_the_details_that_the_status_omits(tmp_path: Path) -> None:
    job = Job().train_to(10).recover_from(9, snapshot_copies=2).train_to(20)
    kept = {"ranks": 2, "kept_ranks": 1, "reasons": ["a rank died"], "seconds": {"leave": 2.0}}
    job.entry("ranks_kept", generation=2, **kept)
    check = {"kind": "in_place", "outcome": "postponed", "reason": "dropout differs"}
    job.entry("recovery_checked", generation=2, **check)
    job.entry("snapshot_cost", generation=2, buffers=2, overhead=0.01)
    page = report(job.write(tmp_path))
    for fact in "kept 1 of 2 ranks (stop 2 s)", "a rank died", "is not verified: dropout differs":
        assert fact in section(page, "Plans")
    assert "postponed" not in page
    assert "4 copies of the state in host memory, and 1.00%" in section(page, "Protection")


def test_the_curve_marks_the_first_iteration_of_an_update(tmp_path: Path) -> None:
    new, old = ({"script.arguments": ["--lr", rate]} for rate in ("1e-4", "3e-4"))
    job = Job().train_to(20).plan(resume_step=20)
    job.entry("update_applied", id="u", step=20, settings=new, replaced=old).train_to(30)
    page = report(job.write(tmp_path))
    assert shaded(page) == ["21: flags"]
    assert "--lr: 3e-4 -> 1e-4" in section(page, "Changes of flags and code")


def killed_job() -> Job:
    """Killed after iteration 30, at the time 1040, and started from iteration 20 a minute later."""
    job = Job().train_to(20).entry("checkpoint", step=19, tier="shared").steps(10, 1.0)
    job.at += 60.0
    job.entry("restart", loop="megatron", trained_steps=30, trained_at=job.at - 60.0)
    return job.restore(20).train_to(40)


def test_a_kill_has_one_line_in_the_report_the_summary_the_metrics_and_the_last_error(tmp_path):
    job = killed_job()
    job.write(tmp_path)
    (kill,) = job.summary()["incidents"]
    assert kill["line"].endswith("Training resumed after 61 s, and repeated 10 iterations.")
    page = report(tmp_path)
    assert kill["line"] in section(page, "Incidents") and shaded(page) == ["21-30: repeated"]
    assert kill["line"] in next(last_error(tmp_path))
    (timestamps, *_) = incident_families(read_stats(tmp_path, job.at), job.at)
    assert [sample.labels["line"] for sample in timestamps.samples] == [kill["line"]]


def test_the_iterations_that_a_kill_has_lost_are_not_time_between_launches():
    spent = killed_job().summary()["ledger"]
    assert (spent["redo"], spent["halted"]) == pytest.approx((10.0, 60.0), abs=0.01)


def test_a_start_knows_how_far_the_killed_job_had_trained_beyond_its_last_commit(tmp_path):
    job = Job().train_to(20)
    job.write(tmp_path)
    for generation, known in (0, (20, job.at)), (1, (25, 2000.0)):
        notice = TrainedNotice(
            at=2000.0, generation=generation, step=24, loss=1.0, grad_norm=1.0, learning_rate=1.0
        )
        (tmp_path / TRAINED).write_bytes(encode_entry(notice))
        earlier = read_earlier(tmp_path)
        assert (earlier.trained_steps, earlier.trained_at) == known


def bars(page: str) -> list[tuple[str, int, int]]:
    """The title of each bar of the ranks, and its ends in percent of the axis."""
    found = re.findall(r'<title>([^<]*)</title><rect x="(.*?)".*?width="(.*?)"', page)
    ends = [(title, float(x) - 180, float(x) + float(width) - 179.2) for title, x, width in found]
    return [(title, round(left / 7.64), round(right / 7.64)) for title, left, right in ends]


@pytest.mark.parametrize("ending", [[], ["finish"]])
def test_no_rank_is_on_a_gpu_between_two_launches_or_in_one_that_lacks_it(tmp_path, ending):
    job = Job().train_to(20)
    for event in ending:
        job.entry(event, outcome="saved")
    job.at += 50.0
    job.entry("restart", loop="megatron")
    job.plan(resume_step=20, slots={"replica 0 slot 0": "node0/0#1001"}).train_to(39)
    assert bars(section(report(job.write(tmp_path)), "Ranks")) == [
        ("replica 1 TP rank 0: node0/1#1", 0, 30),
        ("1 more, unchanged", 0, 30),
        ("1 more, unchanged", 80, 100),
        ("50 s between launches", 30, 80),
    ]


def test_a_rank_is_not_running_while_the_job_waits_for_its_replacement(tmp_path):
    job = Job().train_to(20).fail()
    job.at += 50.0
    job.plan(resume_step=20, slots={"replica 1 slot 0": "node0/2#1"}).train_to(39)
    shown = bars(section(report(job.write(tmp_path)), "Ranks"))
    assert ("replica 1 TP rank 0: not running", 30, 80) in shown
