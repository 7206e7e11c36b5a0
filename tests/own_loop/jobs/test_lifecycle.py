"""A run leaks nothing however it ends, and a job that cannot work is not started."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from everstep.elastic.launch.requests import hand_in
from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.run_files.run_dir import held
from everstep.trainer.cli.main import app
from tests.support.shared_memory import isolated, warn_unless_isolated
from tests.support.launcher import (
    EVERSTEP,
    ONE_PIECE,
    SMALL_JOB,
    Run,
    launch,
    run_job,
    wait_for_file,
    wait_until_gone,
)

ENDLESS = "train.steps=100000"


@pytest.fixture
def config(tmp_path: Path) -> Path:
    path = tmp_path / "job.yaml"
    path.write_text(yaml.safe_dump(SMALL_JOB))
    return path


def test_ctrl_c_ends_the_run_and_everything_in_it(config: Path, tmp_path: Path) -> None:
    arguments = ["run", str(config), "--set", ENDLESS, "--run-dir", str(tmp_path / "run")]
    with launch(arguments) as started:
        started.wait_for_line("Generation 1 is running")
        workers = started.descendants()
        assert len(workers) >= 8
        os.kill(started.process.pid, signal.SIGINT)
        output = started.output.read()
        assert started.process.wait() == 18, output
        assert wait_until_gone(workers, timeout_seconds=10) == []
        assert started.left_over() == ()
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["outcome"] == "saved"


@pytest.mark.parametrize(
    ("store", "options", "outcome"),
    [
        ("memory", ["--save"], "saved"),
        pytest.param("memory", [], "interrupted", marks=pytest.mark.chaos),
        pytest.param("memory", ["--no-save"], "interrupted", marks=pytest.mark.chaos),
        pytest.param("etcd", ["--save"], "saved", marks=pytest.mark.chaos),
    ],
)
def test_stop_ends_a_job_on_one_machine_and_frees_its_directory(
    config: Path, tmp_path: Path, store: str, options: list[str], outcome: str
) -> None:
    run_dir = tmp_path / "run"
    stop = ["stop", str(run_dir), *options]
    settings = "--set", ENDLESS, "--set", f"store.kind={store}"
    run_dir.mkdir()
    hand_in(run_dir, StopRequested("an earlier stop, which was killed while it waited"))
    with launch(["run", str(config), *settings, "--run-dir", str(run_dir)]) as started:
        started.wait_for_lines(run_dir / "steps.jsonl", 1)
        # A copy looks like the directory of a job that was killed.
        killed = CliRunner().invoke(app, ["stop", shutil.copytree(run_dir, f"{run_dir}-copy")])
        assert killed.exit_code == 2 and f"process {started.process.pid} " in killed.output
        stopped = CliRunner().invoke(app, stop)
        assert stopped.exit_code == 0 and f"is over ({outcome}" in stopped.output, stopped.output
        assert ("saved" in stopped.output) == (options != ["--no-save"])
        with held(run_dir):
            assert json.loads((run_dir / "summary.json").read_text())["outcome"] == outcome
            starting = CliRunner().invoke(app, stop)
            assert starting.exit_code == 6 and "just starting" in starting.output
    again = CliRunner().invoke(app, stop)
    assert again.exit_code == 0 and "already ended" in again.output
    assert "A user has stopped" in CliRunner().invoke(app, ["status", str(run_dir)]).output


@pytest.mark.chaos
def test_ctrl_c_in_a_terminal_while_everything_still_imports(config: Path, tmp_path: Path) -> None:
    target = tmp_path / "run"
    with launch(["run", str(config), "--run-dir", str(target)]) as started:
        wait_for_file(target / "journal.jsonl")
        # As a terminal does: to everybody in the foreground group.
        os.killpg(started.process.pid, signal.SIGINT)
        output = started.output.read()
        assert started.process.wait() == 130, output
        assert started.left_over() == ()
    assert "Traceback" not in output
    assert json.loads((target / "summary.json").read_text())["outcome"] == "interrupted"


@pytest.mark.chaos
def test_a_signal_while_workers_are_being_forked(config: Path, tmp_path: Path) -> None:
    target = tmp_path / "run"
    with launch(["run", str(config), "--run-dir", str(target)]) as started:
        wait_for_file(target / "logs" / "node0-0.1.log")
        os.kill(started.process.pid, signal.SIGTERM)
        output = started.output.read()
        assert started.process.wait() == 130, output
        assert started.left_over() == ()


EXPLODE = (
    "train.learning_rate=1e300",
    "train.min_learning_rate=1e300",
    "train.warmup_steps=0",
    "train.clip_grad=0",
)


@pytest.mark.chaos
def test_a_few_figures_that_are_not_finite_end_nothing_and_are_said(tmp_path: Path) -> None:
    run = run_job(tmp_path / "job", overrides=[*EXPLODE, "train.steps=4"])
    assert run.exit_code == 0, run.output
    assert run.summary["committed_steps"] == 4
    assert any(step["loss"] is None for step in run.steps)
    skipped = sum(entry["event"] == "non_finite" for entry in run.journal)
    assert run.summary["skipped_updates"] == skipped > 0
    assert f"WARNING: {skipped} updates were skipped" in run.output.splitlines()[-1]


@pytest.mark.chaos
def test_a_job_that_diverged_halts_with_the_reason(tmp_path: Path) -> None:
    few = [*ONE_PIECE, "train.steps=100000", "train.max_skipped_updates=3"]
    run = run_job(tmp_path / "job", overrides=[*EXPLODE, *few])
    assert run.exit_code == 3, run.output
    assert run.summary["outcome"] == "halted"
    assert run.summary["skipped_updates"] >= 3
    assert "updates in a row" in run.output and "train.max_skipped_updates" in run.output


@pytest.mark.chaos
def test_workers_die_with_a_killed_launcher(config: Path, tmp_path: Path) -> None:
    warn_unless_isolated(tmp_path)
    shared_memory = tmp_path / "shm"
    arguments = ["run", str(config), "--set", ENDLESS, "--run-dir", str(tmp_path / "run")]
    with launch(arguments, (*isolated(shared_memory), str(EVERSTEP))) as started:
        started.wait_for_line("Generation 1 is running")
        workers = started.descendants()
        assert len(workers) >= 8
        os.kill(started.process.pid, signal.SIGKILL)
        assert wait_until_gone(workers, timeout_seconds=10) == []
        assert started.left_over() == ()
    assert not list(shared_memory.iterdir())


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("override", "words"),
    [
        ("train.stepz=3", ["train.stepz", "train.steps"]),
        ("train.global_batch_size=1", ["1", "global_batch_size"]),
        ("cluster.nodes=1", ["4", "8"]),
        ("model.num_query_groups=3", ["3", "8"]),
        ("parallel.pipeline=2", ["pipeline"]),
    ],
)
def test_what_cannot_work_is_refused_before_anything_starts(
    override: str, words: list[str], config: Path, tmp_path: Path
) -> None:
    target = tmp_path / "run"
    with launch(["run", str(config), "--set", override, "--run-dir", str(target)]) as started:
        output = started.output.read()
        assert started.process.wait() == 2, output
    assert all(word in output for word in words), output
    assert not target.exists()


@pytest.mark.chaos
def test_a_finished_run_is_never_written_over(
    config: Path, tmp_path: Path, calm_run: Callable[[str], Run]
) -> None:
    finished = shutil.copytree(calm_run("float64").directory, tmp_path / "run")
    before = {path: path.read_bytes() for path in finished.glob("*.json*")}
    for options, exit_code, words in (
        ([], 0, "were already committed"),
        (["--new"], 2, "already contains a run"),
    ):
        with launch(["run", str(config), "--run-dir", str(finished), *options]) as started:
            assert words in started.output.read()
            assert started.process.wait() == exit_code
    assert {path: path.read_bytes() for path in finished.glob("*.json*")} == before


@pytest.mark.chaos
def test_the_loss_of_every_holder_halts_with_a_reason(tmp_path: Path) -> None:
    both = [
        {"at_step": 4, "phase": "forward", "target": {"node": node}, "kind": "sigkill"}
        for node in (0, 1)
    ]
    run = run_job(tmp_path / "job", both)
    assert run.exit_code == 3, run.output
    assert run.summary["outcome"] == "halted"
    assert run.output.count("halted: ") == 1, run.output
    assert run.summary["committed_steps"] == 4
    halt = next(entry for entry in run.journal if entry["event"] == "halt")
    before = run.journal[: run.journal.index(halt)]
    lost = {entry["member"] for entry in before if entry["event"] == "failure"}
    # The first losses may reach a worker before its own fault does: it lives to answer in vain.
    reason = "no worker is left" if len(lost) == 8 else "no surviving worker holds"
    assert halt["reason"].startswith(reason), (halt, lost)
    assert run.left_over == (), run.left_over


@pytest.mark.chaos
def test_a_halt_names_what_failed_first_and_its_log(tmp_path: Path) -> None:
    job = ["cluster.nodes=1", "cluster.devices_per_node=2", "parallel.tensor=1"]
    bug = {"at_step": 2, "phase": "forward", "target": {"node": 0}, "kind": "raise"}
    run = run_job(tmp_path / "job", [bug], job)
    assert run.exit_code == 3, run.output
    halt = next(entry for entry in run.journal if entry["event"] == "halt")
    first = next(entry for entry in run.journal if entry["event"] == "failure")
    log = f"logs/node0-{first['device'][-1]}.1.log"
    assert halt["reason"] == (
        f"no worker is left; the first failure was on {first['device']}: "
        "process exited with code 1; it raised "
        f"InjectedFault: fault 1 of the faults file (see {log})"
    )
    assert halt["reason"] in run.output and "Traceback" not in run.output
    assert "InjectedFault: fault 1" in (run.directory / log).read_text()


def test_help_loads_no_torch() -> None:
    ended = subprocess.run(
        [sys.executable, "-X", "importtime", str(EVERSTEP), "--help"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert "compare" in ended.stdout
    imported = {line.rpartition("|")[2].strip() for line in ended.stderr.splitlines()}
    assert "typer" in imported, "the list of imports was not understood"
    assert not {"torch", "numpy", "megatron"} & imported
