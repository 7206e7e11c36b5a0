"""The commands' help and version output, and their behavior when nobody reads their output."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from builders import DEMO
from typer.main import get_command
from typer.testing import CliRunner

from everstep import __version__
from everstep.trainer.cli.main import app
from everstep.trainer.launch.exit_codes import ExitCode
from tests.run_settings import write_settings

COMMANDS = get_command(app).commands  # type: ignore[attr-defined]


def test_the_version_names_what_a_report_of_a_bug_needs() -> None:
    ended = CliRunner().invoke(app, ["--version"])
    assert ended.exit_code == 0
    assert ended.stdout.startswith(f"everstep {__version__} (torch {version('torch')}, ")


def with_subcommands(command, *words):
    yield " ".join(words)
    for name, inner in getattr(command, "commands", {}).items():
        yield from with_subcommands(inner, *words, name)


def help_of(command: str) -> str:
    ended = CliRunner().invoke(app, [*command.split(), "--help"], env={"COLUMNS": "200"})
    assert ended.exit_code == 0, ended.output
    return re.sub(r"\x1b\[[\d;]*m", "", ended.stdout)


@pytest.mark.parametrize("command", [*with_subcommands(get_command(app))])
def test_help_shows_no_name_of_a_python_type(command: str) -> None:
    labels = set(re.findall(r" <(\w[^>|]*)>", help_of(command)))
    assert labels <= {"text", "integer", "number", "path"}


def test_help_labels_values_and_leaves_flags_bare() -> None:
    text = help_of("plan")
    assert re.search(r"--lose +<integer> \[x>=1\]", text) and re.search(r"config +<path>", text)
    assert re.search(r"--help +-h +Show this message", text)


def test_the_help_of_run_has_an_example_that_works() -> None:
    example = re.search(r"`everstep run (.*?)`", COMMANDS["run"].help)
    assert example is not None
    _, *options = example[1].split()
    assert set(options[::2]) <= {name for each in COMMANDS["run"].params for name in each.opts}


@pytest.mark.parametrize("name", ["run", "agent", "stop", "plan"])
def test_the_exit_codes_in_a_help_exist(name: str) -> None:
    codes = re.findall(r"\b\d+\b", COMMANDS[name].help.partition("exit code")[2])
    assert len(codes) >= 3
    assert {int(code) for code in codes} <= set(ExitCode)


@pytest.mark.parametrize(
    ("words", "said"),
    [(["stop"], "journal.jsonl is missing"), (["drain", "0"], "This job is local")],
)
def test_stop_and_drain_read_a_run_directory(words: list[str], said: str, tmp_path: Path) -> None:
    write_settings(tmp_path / "config.yaml", DEMO.read_text())
    ended = CliRunner().invoke(app, [words[0], str(tmp_path), *words[1:]])
    assert said in ended.output


def test_a_command_whose_reader_left_ends_quietly() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    command = [sys.executable, "-m", "everstep", "plan", str(DEMO), "--fail", "1.2"]
    ended = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, check=False)
    os.close(writing)
    assert (ended.returncode, ended.stderr) == (0, b"")


@pytest.mark.parametrize("command", [["run"], ["agent", "--node=0"], ["controller"]])
def test_faults_for_a_job_on_an_etcd_of_others_are_refused(
    command: list[str], tmp_path: Path
) -> None:
    faults = tmp_path / "faults.yaml"
    faults.write_text("- {at_step: 2, target: {node: 1}, kind: sigkill}")
    options = [f"--faults={faults}", f"--run-dir={tmp_path / 'run'}"]
    options.append("--set=store.endpoints=[10.0.0.1:2379]")
    ended = CliRunner().invoke(app, [*command, str(DEMO), *options])
    assert ended.exit_code == ExitCode.REFUSED
    assert "set faults.allowed: true in the job file" in ended.stderr
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("command", "starts"),
    [("run", "launch.starting.local.launch"), ("chaos", "operations.chaos.started")],
)
def test_jobs_that_start_in_the_same_second_have_their_own_directories(
    command: str, starts: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    used: list[str] = []

    def start(_config: object, _options: object, run_dir: Path, *_: object, **__: object) -> None:
        used.append(run_dir.name)
        if len(used) == 1:
            CliRunner().invoke(app, [command, str(DEMO)])
        raise SystemExit

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("time.strftime", lambda _: "NOW")
    monkeypatch.setattr(f"everstep.trainer.{starts}", start)
    CliRunner().invoke(app, [command, str(DEMO)])
    assert used[0].endswith("-NOW") and used[1] == f"{used[0]}-2"


def test_help_leads_with_megatron_and_fits_each_command_on_one_line() -> None:
    text = subprocess.check_output(
        [sys.executable, "-m", "everstep", "--help"],
        env=os.environ | {"COLUMNS": "80", "TERMINAL_WIDTH": "80", "PYTHONUTF8": "1"},
        encoding="utf-8",
    )
    opening, _, groups = text.partition("Start training")
    assert "Replace torchrun with everstep megatron" in opening
    rows = re.findall(r"^│ (\S*)", groups, re.MULTILINE)
    assert rows == [*COMMANDS] and rows[0] == "megatron"
