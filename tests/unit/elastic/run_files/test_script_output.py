"""Forwarding the output of the ranks to the job's output."""

from __future__ import annotations

import os
import threading
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.run_files.output import open_worker_log
from everstep.elastic.run_files.script_output import (
    PART_BYTES,
    RESTARTS,
    SAME_SECONDS,
    STARTS,
    TRAINS,
    Repeats,
    WorkerLogs,
    mark_of,
    passed_on,
    write_lines,
)
from everstep.trainer.views.job_output import shown_node

ARGUMENTS = (
    "------------------------ arguments ------------------------",
    "  hidden_size ..................................... 32",
    "  a_name_that_is_too_long_for_any_dots_to_follow_it  None",
    "-------------------- end of arguments ---------------------",
)


def shown(repeats: Repeats, log: str, *lines: str, now: float = 0.0) -> list[str]:
    return [each for line in lines if (each := repeats.shown(log, line, now)) is not None]


def started(log: Path) -> Path:
    open_worker_log(log).close()
    assert flush_logs()
    return log


def append(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(text)


def test_what_all_ranks_print_is_shown_once_and_what_one_repeats_each_time() -> None:
    repeats = Repeats()
    first = ("[rank0]:[W1226 15:00:01.123 init.cpp:7] Warning: slow", "---", "---")
    assert shown(repeats, "a", *first) == list(first)
    second = ("[rank1]:[W1226 15:00:02.456 init.cpp:7] Warning: slow", "---", "---", "---", "own")
    assert shown(repeats, "b", *second) == ["---", "own"]
    assert shown(repeats, "c", "---", now=SAME_SECONDS) == ["---"]
    assert shown(repeats, "spare", mark_of(1, 2, TRAINS), "---", now=SAME_SECONDS) == ["---"]


def test_a_restart_shows_only_what_is_new_until_it_trains() -> None:
    repeats = Repeats()
    start = (*ARGUMENTS, "> built in 1.5 s")
    assert shown(repeats, "a", mark_of(0, 7, STARTS), *start, mark_of(0, 7, TRAINS)) == list(start)
    again = (f"cut o{mark_of(0, 8, STARTS)}", *ARGUMENTS, "> built in 12.25 s", "WARNING: new")
    assert shown(repeats, "a", *again) == ["cut o", "WARNING: new"]
    assert shown(repeats, "a", mark_of(0, 8, TRAINS), "> built in 3.0 s") == ["> built in 3.0 s"]


def test_a_restart_shows_lines_whose_numbers_differ_unless_those_are_times() -> None:
    def start(iteration, width, seconds):
        times = (
            f"[after dataloaders are built] datetime: 2027-01-04 08:36:{seconds}.672409 ",
            f"time to initialize megatron (seconds): {seconds}.534",
            f"    model-and-optimizer-setup ......: ({seconds}.10, {seconds}.25)",
            f"<Config object at 0x7f{seconds}>, compiled in 0.0{seconds} seconds",
        )
        news = (
            f"  hidden_size ..................................... {width}",
            f"  successfully loaded checkpoint at iteration {iteration}",
            f"everstep: WARNING: A checkpoint was moved to skipped/iter_000000{iteration}.",
            f"everstep: WARNING: A checkpoint was moved to skipped/iter_000000{iteration + 1}.",
        )
        return (ARGUMENTS[0], news[0], *ARGUMENTS[2:], *times, *news[1:]), list(news)

    repeats = Repeats()
    first, _ = start(2, 32, 10)
    assert shown(repeats, "a", mark_of(0, 1, STARTS), *first) == list(first)
    second, news = start(6, 64, 45)
    assert shown(repeats, "a", mark_of(0, 2, STARTS), *second) == news


def test_the_warnings_of_a_standbys_imports_do_not_come_again() -> None:
    repeats = Repeats()
    warning = ("/megatron/core/optimizer.py:29: UserWarning: no Apex", "  warnings.warn(")
    assert shown(repeats, "a", *warning, mark_of(0, 1, TRAINS)) == list(warning)
    assert shown(repeats, "a", *warning, "  iteration 2", now=3600.0) == ["  iteration 2"]


def test_a_spare_node_leaves_the_arguments_out_too() -> None:
    lines = (mark_of(0, 2, RESTARTS), *ARGUMENTS, "  indented text")
    assert shown(Repeats(), "a", *lines) == ["  indented text"]


def test_only_new_whole_lines_of_own_nodes_are_read_until_the_end(tmp_path: Path) -> None:
    (old := tmp_path / "node1-0.1.log").write_text("of an earlier start\n")
    logs = WorkerLogs(tmp_path, (1,))
    append(started(old), "one\ntw")
    append(started(tmp_path / "node10-0.1.log"), "of another node\n")
    for name in ("agent1.log", "node1-0.1.error.json"):
        (tmp_path / name).write_text("of another\n")
    started(tmp_path / "node1-1.1.log").write_bytes(
        b"not UTF-8: \xff\n" + b"x" * (PART_BYTES + 1) + b"\n"
    )
    expected = f"one\nnot UTF-8: \ufffd\n{'x' * PART_BYTES}\nx\n"
    assert "".join(logs.read()) == expected
    append(old, "o\nno end")
    assert "".join(logs.read(is_last=True)) == "two\nno end\n"


def test_logs_of_replaced_workers_are_read_to_their_end_and_then_left_alone(tmp_path: Path) -> None:
    logs = WorkerLogs(tmp_path, (0,))
    paths = [started(tmp_path / f"node0-0.{number}.log") for number in (1, 2, 3)]
    append(paths[0], "killed in a line")
    assert "".join(logs.read()) == "killed in a line\n"
    for path in paths:
        append(path, f"{path.name}\n")
    assert "".join(logs.read()).split() == ["node0-0.2.log", "node0-0.3.log"]


def test_a_nodes_last_line_arrives_before_the_block_ends(tmp_path: Path) -> None:
    with (
        (tmp_path / "output").open("wb") as output,
        shown_node(tmp_path, 0, output.fileno(), print),
        closing(open_worker_log(tmp_path / "node0-0.1.log")) as spool,
        os.fdopen(os.dup(spool.pipe), "w") as worker,
    ):
        worker.write("the last line\n")
    assert (tmp_path / "output").read_text() == "the last line\n"


def test_a_quiet_node_opens_no_file(tmp_path: Path) -> None:
    logs = WorkerLogs(tmp_path, (0, 1))
    append(started(tmp_path / "node0-0.1.log"), "a line\nand a progress bar")
    assert "".join(logs.read()) == "a line\n"
    with patch.object(Path, "open", side_effect=AssertionError):
        assert not list(logs.read())


def test_a_blocked_output_holds_up_neither_the_agent_nor_its_end(tmp_path: Path) -> None:
    is_blocked, is_free = threading.Event(), threading.Event()

    def write(_text: str) -> None:
        is_blocked.set()
        is_free.wait()

    with passed_on(WorkerLogs(tmp_path, (0,)), write, patience=0.01) as say:
        append(started(tmp_path / "node0-0.1.log"), "a line\n")
        assert is_blocked.wait(60)
        say("the agent's")
    is_free.set()


def test_an_output_without_a_reader_raises_nothing() -> None:
    reading, writing = os.pipe()
    write_lines(writing, "read\n")
    assert os.read(reading, 100) == b"read\n"
    os.close(reading)
    write_lines(writing, "dropped\n")
    os.close(writing)
