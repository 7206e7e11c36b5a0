"""`everstep logs` on small run directories."""

import json
import os
import re
import signal
import subprocess
import sys
import tracemalloc
from contextlib import ExitStack, contextmanager
from datetime import datetime

import pytest
from journals import complete
from typer.testing import CliRunner

from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.run_files.output import open_worker_log
from everstep.elastic.run_files.run_dir import held
from everstep.elastic.run_files.script_output import LEAVES, RESTARTS, STARTS, TRAINS, mark_of
from everstep.trainer.cli.main import app
from everstep.trainer.views.log_sources import Choice
from everstep.trainer.views.run_log import RunLog, followed, whole

FIRST = "node0/0#1"
MIDDLE = "node0/1#1"
LAST = "node1/0#1"
SPARE = "node2/0#1"
TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 7\nKeyError: 3'


class Run:
    """Writes the files of a job, one second after another. Its hosts are alpha, beta and gamma."""

    def __init__(self, folder, *, has_times=True):
        self.folder = folder
        self.has_times = has_times
        self.at = 1_700_000_000.0
        self.generation = 0
        self.ranks = []
        (folder / "logs").mkdir(parents=True)
        self.launch("start")

    def entry(self, event, **fields):
        self.at += 1
        with (self.folder / "journal.jsonl").open("a") as journal:
            print(json.dumps(complete({"at": self.at, "event": event, **fields})), file=journal)

    def path(self, member):
        return self.folder / "logs" / f"{member.replace('/', '-').replace('#', '.')}.log"

    def prints(self, member, text, *, end="\n", late=0.0):
        self.at += 1
        with self.path(member).open("a") as log:
            log.write(text + end)
            size = log.tell()
        if self.has_times:
            with self.path(member).with_suffix(".times").open("a") as times:
                print(f"{self.at + late:.3f} {size}", file=times)

    def stamped(self, member, text, **kwargs):
        when = datetime.fromtimestamp(self.at + 1)
        self.prints(member, f" [{when:%Y-%m-%d %H:%M:%S.%f}] {text}", **kwargs)

    def launch(self, event="restart"):
        self.ranks = []
        self.entry(event, workers=4, loop="megatron")
        for node, host in enumerate(("alpha.example.com", "beta", "gamma")):
            self.entry("workers_ready", node=node, host=host)

    def plan(self, *ranks, places=None, **fields):
        self.generation += 1
        places = places or [f"replica {rank} slot 0" for rank in range(len(ranks))]
        gone = {f"replica {rank} slot 0": None for rank in range(len(ranks), len(self.ranks))}
        slots = gone | dict(zip(places, ranks, strict=True))
        reason = f"number {self.generation}"
        self.entry("plan", generation=self.generation, slots=slots, reason=reason, **fields)
        how = RESTARTS if self.ranks else STARTS
        self.ranks = ranks
        self.marks(how)
        self.prints(ranks[0], "building GPT model ...")
        self.marks(TRAINS)
        self.entry("running", generation=self.generation)

    def marks(self, doing):
        for rank, member in enumerate(self.ranks):
            self.prints(member, mark_of(rank, self.generation, doing))

    def train(self, *iterations, **kwargs):
        for iteration in iterations:
            self.stamped(self.ranks[-1], f"iteration {iteration:8}/ 100 |", **kwargs)

    def fail(self, member, evidence="process killed by SIGKILL"):
        self.entry(
            "failure", id=member, member=member, device=member.partition("#")[0], placed=True,
            kind="process_exit", severity="fatal", evidence=evidence, generation=self.generation,
            detected_at=self.at,
        )  # fmt: skip

    def finish(self, outcome="completed", **fields):
        self.entry("finish", outcome=outcome, reason="the reason", **fields)


def recovered(folder, **kwargs):
    """A run whose last rank moves to a spare, and whose rank 0 is another GPU after a requeue."""
    run = Run(folder, **kwargs)
    run.plan(FIRST, MIDDLE, LAST)
    run.train(1, 2)
    run.stamped(FIRST, "saving checkpoint at iteration 2")
    run.prints(MIDDLE, "a remark of the middle rank")
    run.entry("user_request", user="ada", command="profile")
    run.train(3)
    run.fail(LAST)
    run.prints(FIRST, mark_of(0, 1, LEAVES))
    run.prints(FIRST, "a false error of an aborted collective")
    run.plan(FIRST, MIDDLE, SPARE)
    run.train(3, 4)
    run.finish("saved")
    run.launch()
    run.plan("node1/0#1000001", "node0/0#1000001")
    run.train(5)
    run.finish()
    return run


def logs(folder, *words):
    return CliRunner().invoke(app, ["logs", str(folder), *words])


def iterations(text):
    return [int(number) for number in re.findall(r"\] iteration +(\d+)/", text)]


def assert_in_order(text, *parts):
    assert re.search(".*".join(parts), text, re.DOTALL), text


@pytest.mark.parametrize("has_times", [True, False], ids=["now", "0.8.0"])
def test_log_follows_the_logging_ranks_with_the_events_between(tmp_path, has_times):
    recovered(tmp_path, has_times=has_times)
    result = logs(tmp_path)
    assert result.exit_code == 0
    assert iterations(result.output) == [1, 2, 3, 3, 4, 5]
    assert_in_order(
        result.output,
        *("launched at 2023-11-14", "number 1", r"node1-0.1.log \(rank 2 on beta\)", "building"),
        *("All ranks are running", " 2/", "saving checkpoint", "ada", " 3/", "SIGKILL"),
        *("number 2", r"node2-0.1.log \(rank 2 on gamma\)", " 3/", " 4/", r"ended \(saved\)"),
        *("launched again", "number 3", "building", " 5/", r"ended \(completed\)"),
    )
    assert result.output.count("building") == 2
    assert not re.search("===|remark|false error|WARNING", result.output)
    others = [line for line in result.output.splitlines() if not line.startswith("everstep: ")]
    assert len(others) == 9


def test_save_folder_stands_for_its_run(tmp_path):
    recovered(tmp_path / "run")
    assert logs(tmp_path).output == logs(tmp_path / "run").output


def test_lines_without_timestamps_are_placed_by_when_they_were_written(tmp_path):
    run = Run(tmp_path)
    run.plan(FIRST, LAST)
    for iteration in 1, 2, 3:
        run.train(iteration)
        run.prints(FIRST, f"my metric {iteration}")
        with run.path(FIRST).with_suffix(".times").open("a") as times:
            times.write("17000torn\n")
    assert_in_order(logs(tmp_path).output, " 1/", "metric 1", " 2/", "metric 2", " 3/", "metric 3")


def test_megatrons_timestamp_places_a_line_that_was_written_late_in_any_time_zone(tmp_path):
    run = Run(tmp_path)
    run.plan(FIRST, LAST)
    elsewhere = datetime.fromtimestamp(run.at + 1 + 5.5 * 3600)
    run.prints(LAST, f" [{elsewhere:%Y-%m-%d %H:%M:%S.%f}] iteration 1/ 100 |", late=30)
    run.prints(FIRST, "after it")
    assert_in_order(logs(tmp_path).output, " 1/", "after it")


@pytest.mark.parametrize("skew", [-3600, 3600])
def test_a_hosts_wrong_clock_moves_no_line_across_a_failure(tmp_path, skew):
    run = Run(tmp_path)
    for member, iteration in (LAST, 1), (SPARE, 2):
        run.plan(FIRST, member)
        run.train(iteration, late=skew)
        run.fail(member)
    parts = "running", " 1/", "node1/0 failed", "running", " 2/", "node2/0 failed"
    assert_in_order(logs(tmp_path).output, *parts)


def test_a_rank_that_becomes_the_last_shows_only_that_plan_and_no_guest_is_taken_for_it(tmp_path):
    run = Run(tmp_path)
    run.plan(FIRST, MIDDLE, LAST)
    run.prints(MIDDLE, "an old remark")
    guest = {"replicas": [1], "degree": 1, "samples": 1, "batch": 8}
    places = [f"replica {replica} slot 0" for replica in (0, 2, 1)]
    run.plan(FIRST, MIDDLE, LAST, places=places, guests=[guest])
    run.prints(MIDDLE, "of Megatron's last rank")
    run.prints(LAST, "of the guest")
    output = logs(tmp_path).output
    assert "of Megatron's last rank" in output
    assert "old remark" not in output and "of the guest" not in output


def test_rank_shows_all_of_its_lines_on_whichever_gpu_it_ran(tmp_path):
    recovered(tmp_path)
    output = logs(tmp_path, "--rank", "2").output
    assert iterations(output) == [1, 2, 3, 3, 4]
    assert_in_order(output, "SIGKILL", "node2-0.1.log", "This plan has no rank 2")
    output = logs(tmp_path, "--rank", "0").output
    assert_in_order(output, "saving", "SIGKILL", "false error", "number 2", "building")
    assert not iterations(output) and "===" not in output


def test_rank_is_found_by_its_mark_in_an_unusual_order(tmp_path):
    run = Run(tmp_path)
    places = [f"replica {replica} slot 0" for replica in (2, 0, 1)]
    run.plan(FIRST, MIDDLE, LAST, places=places)
    run.prints(MIDDLE, "of rank 1")
    assert "of rank 1" in logs(tmp_path, "--rank", "1").output


@pytest.mark.parametrize("name", ["alpha", "alpha.example.com", "node0"])
def test_host_shows_its_ranks_with_their_numbers(tmp_path, name):
    recovered(tmp_path)
    output = logs(tmp_path, "--host", name).output
    assert_in_order(output, r"\[rank0\]: building", r"\[rank1\]: a remark", r"\[rank1\]: .* 5/")
    assert iterations(output) == [5]


def test_a_line_that_a_kill_cut_short_is_kept(tmp_path):
    run = Run(tmp_path)
    run.plan(FIRST, LAST)
    run.prints(LAST, "last wor", end="")
    run.fail(LAST)
    assert_in_order(logs(tmp_path).output, "\nlast wor\n", "SIGKILL")


@pytest.mark.parametrize(
    ("damage", "warning"),
    [
        (lambda path: path.unlink(), "is missing. It was deleted"),
        (lambda path: path.write_text(""), "lacks these lines. It was emptied"),
    ],
)
def test_a_lost_log_is_named_where_its_lines_would_be(tmp_path, damage, warning):
    run = recovered(tmp_path)
    damage(run.path(LAST))
    output = logs(tmp_path).output
    assert iterations(output) == [3, 4, 5]
    assert output.count("WARNING") == 1
    assert_in_order(output, rf"WARNING: \S+node1-0.1.log \(rank 2 on beta\) {warning}", "SIGKILL")
    assert "has rank 2's lines here" in logs(tmp_path, "--rank", "2").output


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("--rank 4", "no rank 4. Its ranks are 0 to 3"),
        ("--host delta", "Its hosts are alpha.example.com, beta, gamma"),
        ("--rank 0 --host beta", "cannot be combined"),
        ("--error -f", "takes no --follow"),
    ],
)
def test_wrong_options_are_refused(tmp_path, words, problem):
    recovered(tmp_path)
    result = logs(tmp_path, *words.split())
    assert result.exit_code == 2 and problem in result.output


def test_a_folder_without_a_run_is_refused(tmp_path):
    assert "is not a run directory" in logs(tmp_path, "-f").output


def test_a_long_log_is_not_held_in_memory(tmp_path):
    run = Run(tmp_path)
    run.plan(FIRST, LAST)
    run.prints(LAST, "\n".join(f"{number:500}" for number in range(20_000)))
    tracemalloc.start()
    try:
        count = sum(1 for _ in whole(tmp_path, Choice(rank=1)))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert count > 20_000
    assert peak < run.path(LAST).stat().st_size / 5


def test_a_workers_log_gets_times_only_for_lines_of_training(tmp_path):
    log = tmp_path / "node0-0.1.log"
    log.write_text("earlier\n")
    spool = open_worker_log(log)

    def size_after(text):
        os.write(spool.pipe, text.encode())
        assert flush_logs()
        return log.stat().st_size

    for text in mark_of(0, 1, STARTS), "setup", mark_of(0, 1, TRAINS):
        size_after(f"{text}\n")
    size_after("a progress bar\r")
    assert not log.with_suffix(".times").exists()
    expected = [size_after("one\n"), size_after(f"two\n{mark_of(0, 1, LEAVES)}\n")]
    size_after("leaving\n")
    spool.close()
    assert flush_logs()
    written = [line.split() for line in log.with_suffix(".times").read_text().splitlines()]
    assert [int(size) for _, size in written] == expected
    assert float(written[-1][0]) == pytest.approx(log.stat().st_mtime, abs=5)


def test_error_is_the_traceback_of_the_last_failure(tmp_path):
    run = Run(tmp_path)
    run.plan(FIRST, LAST)
    run.fail(LAST)
    run.plan(FIRST, SPARE)
    error = {"error": "KeyError: 3", "traceback": TRACEBACK}
    run.entry("script_error", generation=2, step=4, member=SPARE, **error)
    run.entry("connection_lost", member=FIRST, detail="reset by peer")
    run.finish("halted")
    output = logs(tmp_path, "--error").output
    assert_in_order(output, "iteration 5", "rank 1", re.escape(TRACEBACK), "node2-0.1.log")
    assert "SIGKILL" not in output and "reset by peer" not in output


def test_error_of_a_crash_comes_from_the_log_without_errors_that_the_rank_survived(tmp_path):
    run = Run(tmp_path)
    run.plan(FIRST, LAST)
    run.prints(LAST, TRACEBACK)
    run.train(1)
    run.prints(LAST, "Fatal Python error: Segmentation fault\n  File kernel.py")
    run.fail(LAST, "process killed by SIGSEGV")
    run.plan(FIRST, SPARE)
    output = logs(tmp_path, "--error").output
    assert_in_order(output, "SIGSEGV", "rank 1", "node1-0.1.log", "Segmentation", "kernel.py")
    assert "KeyError" not in output
    run.path(LAST).unlink()
    assert "node1-0.1.log, was deleted" in logs(tmp_path, "--error").output


def test_error_says_so_if_there_is_no_failure_or_no_traceback(tmp_path):
    run = Run(tmp_path)
    run.plan(FIRST, LAST)
    run.train(1)
    assert "No failure" in logs(tmp_path, "--error").output
    run.fail(LAST)
    assert_in_order(logs(tmp_path, "--error").output, "SIGKILL", "no traceback", " 1/")


def test_following_waits_for_late_files_and_ends_with_the_job(tmp_path):
    run = Run(tmp_path)

    def job():
        run.finish("halted", unconfirmed=True)
        yield from (None, None, None)
        run.launch()
        run.plan(FIRST, LAST)
        run.prints(LAST, " [2023-11-14 22:00:00] iteration", end="")
        yield from (None, None)
        run.fail(LAST)
        yield
        run.prints(LAST, " 1/ 100 |")
        yield
        run.plan(FIRST, SPARE)
        yield from (None, None)
        run.prints(LAST, "a line that the storage has delayed")
        run.train(2)
        run.finish()
        yield from (None, None, None)

    output = "\n".join(followed(tmp_path, Choice(), job().__next__))
    assert iterations(output) == [1, 2]
    assert_in_order(output, " 1/", "SIGKILL", "has delayed", " 2/", r"ended \(completed\)[^\n]*$")


def test_following_begins_at_the_latest_launch(tmp_path):
    recovered(tmp_path)
    output = "\n".join(followed(tmp_path, Choice(), lambda: None))
    assert iterations(output) == [5]
    assert_in_order(output, "Without --follow", "launched again", "on alpha", "completed")


def test_an_end_before_unread_entries_is_not_the_jobs_end(tmp_path):
    run = Run(tmp_path)
    run.finish("saved")
    log = RunLog(tmp_path, Choice())
    assert not [*log.read(run.at, is_last=False)]
    run.launch()
    assert "ended (saved)" in "".join(log.read(run.at, is_last=False))
    assert not log.has_ended


def test_a_new_line_waits_for_an_earlier_event(tmp_path):
    run = Run(tmp_path)
    run.plan(FIRST, LAST)
    log = RunLog(tmp_path, Choice())
    assert [*log.read(run.at, is_last=False), *log.read(run.at, is_last=False)]
    run.train(1)
    assert not [*log.read(run.at, is_last=False)]
    assert iterations("".join(log.read(run.at + 2, is_last=False))) == [1]


def test_following_ends_if_the_launcher_dies(tmp_path):
    Run(tmp_path).plan(FIRST, LAST)
    with ExitStack() as launcher:
        launcher.enter_context(held(tmp_path))
        *_, last = followed(tmp_path, Choice(), launcher.close)
    assert "launcher is gone" in last


@contextmanager
def following(folder):
    Run(folder).plan(FIRST, LAST)
    command = [sys.executable, "-m", "everstep", "logs", "-f", folder]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert any(b"All ranks are running" in line for line in process.stdout)
            yield process
        finally:
            process.kill()


def test_following_a_silent_job_ends_when_the_pipe_closes(tmp_path):
    with following(tmp_path) as process:
        process.stdout.close()
        assert (process.wait(60), process.stderr.read()) == (0, b"")


def test_ctrl_c_ends_following_without_a_traceback(tmp_path):
    with following(tmp_path) as process:
        process.send_signal(signal.SIGINT)
        assert (process.wait(60), process.stderr.read()) == (130, b"")
