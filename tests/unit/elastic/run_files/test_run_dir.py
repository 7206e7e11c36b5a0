"""The ownership of a run directory, and its files when a run starts, resumes or is refused."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from everstep.elastic.run_files.run_dir import (
    RunDirTaken,
    claim,
    held,
    release,
    reopen,
    reserved,
    write_missing,
)


def names(path: Path) -> set[str]:
    return {each.name for each in path.iterdir()}


def begun(path: Path) -> Path:
    claim(path)
    for name in ("journal.jsonl", "steps.jsonl", "summary.json", "config.yaml", "notes.txt"):
        (path / name).touch()
    (path / "checkpoints").mkdir()
    return path


def test_a_refused_run_leaves_nothing_behind(tmp_path: Path) -> None:
    target = tmp_path / "mine"
    with held(target):
        claim(target)
        write_missing(target, {"config.yaml": b"job: x\n"})
        (target / "logs").mkdir()
        (target / "logs" / "etcd.log").write_text("")
        release(target, had_logs=False)
    assert not target.exists()


def test_what_is_not_of_the_run_stays(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("mine")
    with held(tmp_path):
        claim(tmp_path)
        write_missing(tmp_path, {"config.yaml": b"job: x\n"})
        release(tmp_path, had_logs=False)
    assert names(tmp_path) == {"notes.txt"}


def test_a_run_that_began_stays_and_goes_on(tmp_path: Path) -> None:
    with held(begun(tmp_path)):
        release(tmp_path, had_logs=False)
        with pytest.raises(RunDirTaken, match=r"journal\.jsonl, steps\.jsonl, summary\.json"):
            claim(tmp_path)
        reopen(tmp_path)
    kept = {"journal.jsonl", "steps.jsonl", "checkpoints", "notes.txt", "launcher.lock"}
    assert names(tmp_path) == kept


def test_a_directory_has_one_launcher_until_that_is_gone_however_it_ends(tmp_path: Path) -> None:
    holds = (
        "import sys; from pathlib import Path\n"
        "from everstep.elastic.run_files.run_dir import held\n"
        f"with held(Path({str(tmp_path)!r})): print('held', flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", holds], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as other:
        assert other.stdout is not None
        other.stdout.readline()
        with pytest.raises(RunDirTaken, match=f"its launcher is process {other.pid} on "):
            held(tmp_path).__enter__()
        other.kill()
    with held(tmp_path), pytest.raises(RunDirTaken, match=f"process {os.getpid()} on "):
        held(tmp_path).__enter__()
    assert names(tmp_path) == set()


def test_jobs_that_want_the_same_new_directory_get_one_each(tmp_path: Path) -> None:
    wanted = tmp_path / "runs/job"
    with reserved(wanted) as first, reserved(wanted) as second, reserved(wanted) as third:
        assert [each.name for each in (first, second, third)] == ["job", "job-2", "job-3"]
        begun(second)
    assert names(wanted.parent) == {"job-2"}


def test_a_directory_that_cannot_be_made_is_left_to_the_checks_of_the_run(tmp_path: Path) -> None:
    (tmp_path / "runs").touch()
    with reserved(tmp_path / "runs/job") as path:
        assert path == tmp_path / "runs/job"
