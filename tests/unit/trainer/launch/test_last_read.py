"""A resume reads its script again exactly if something has changed that the script looks at."""

import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from everstep.trainer.config.script import Script
from everstep.trainer.inspection.inputs import InputWatch
from everstep.trainer.inspection.read_process import outcome_of
from everstep.trainer.launch.reading import last_read
from everstep.trainer.launch.reading.flags import Flags
from everstep.trainer.launch.reading.job_code import final_code, open_script
from everstep.trainer.script import code_archive

SOURCE = """
import glob, os, pathlib, runpy
import helper
os.environ.get("ITERATIONS"), os.environ.get("HF_TOKEN"), os.environ.get("N")
runpy.run_path("settings/sizes.py"), os.path.realpath("latest")
pathlib.Path("model.yaml").read_text()
os.path.exists("saved/tracker"), os.path.isdir("data"), glob.glob("data/*.bin")
print("started", file=open("log", "a"))
"""


class Run:
    """Launches a script without torch, whose flags say how many reads there have been."""

    def __init__(self):
        self.script = Script(str(Path("train.py").absolute()), ("--lr", "1"), 2)
        self.reads = 0

    def read(self, script):
        def run(process):
            watch = InputWatch()
            process.files.install()
            code_archive.run_command(script)
            process.end(watch.end([script.path, "library.so"]))

        self.reads += 1
        inputs, _ = outcome_of(run)
        return Flags({"train": {"steps": self.reads}}, [], (), (), inputs=inputs)

    def launch(self):
        code_archive.release()
        open_script(self.script)
        flags = last_read.read_unless_known(self.read, Path("run"), self.script)
        final_code(flags.files, flags.search_path, flags.imports, flags.start, flags.record)
        Path("run/code.zip").write_bytes(code_archive.current().storable().archive())
        return flags.settings["train"]["steps"]


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_TOKEN", "the-first-secret")
    monkeypatch.setenv("N", "1")
    for folder in "run", "data", "saved", "settings":
        Path(folder).mkdir()
    for name in "helper.py", "model.yaml", "library.so", "log", "settings/sizes.py":
        Path(name).touch()
    Path("latest").symlink_to("data")
    Path("train.py").write_text(SOURCE)
    yield Run()
    code_archive.release()


def test_what_the_script_does_not_look_at_may_change(run, monkeypatch):
    run.launch()
    monkeypatch.setenv("SLURM_JOB_ID", "2")
    monkeypatch.setenv("HF_TOKEN", "second")
    for name in "log", "saved/iter_0000001", "unused.yaml":
        Path(name).write_text("more")
    os.utime("helper.py", (0, 0))
    assert [run.launch(), run.launch()] == [1, 1]


@pytest.mark.parametrize(
    "path",
    [
        "train.py",
        "helper.py",
        "model.yaml",
        "library.so",
        "saved/tracker",
        "data/new.bin",
        "settings/sizes.py",
    ],
)
def test_a_changed_file_is_read(run, path):
    run.launch()
    with Path(path).open("a") as file:
        file.write("# edited")
    assert [run.launch(), run.launch()] == [2, 2]


@pytest.mark.parametrize(
    "what",
    ["variable", "letter", "link", "completed", "secret", "flag", "size", "gpus", "user", "record"],
)
def test_another_command_or_environment_is_read(run, monkeypatch, what):
    run.launch()
    match what:
        case "variable":
            monkeypatch.setenv("ITERATIONS", "200")
        case "letter":
            monkeypatch.setenv("N", "2")
        case "link":
            Path("latest").unlink()
            Path("latest").symlink_to("saved")
        case "completed":
            monkeypatch.setattr(last_read, "read_earlier", lambda _: Mock(completed=True))
        case "secret":
            monkeypatch.delenv("HF_TOKEN")
        case "flag":
            run.script = replace(run.script, arguments=("--lr", "2"))
        case "size":
            run.script = replace(run.script, world_size=4)
        case "gpus":
            monkeypatch.setattr(last_read, "count_accelerators", lambda: 72)
        case "user":
            monkeypatch.setattr(os, "getuid", lambda: -1)
        case "record":
            Path("run/code.zip").write_bytes(b"damaged")
    assert run.launch() == 2


def test_a_script_that_lists_its_variables_depends_on_all(run, monkeypatch):
    Path("helper.py").write_text("import os; [it for it in os.environ if it.startswith('MY_')]")
    assert [run.launch(), run.launch()] == [1, 1]
    monkeypatch.setenv("MY_LAYERS", "2")
    assert run.launch() == 2


@pytest.mark.parametrize(
    "line",
    [
        "import subprocess; subprocess.run('true')",
        "import socket; socket.socket(socket.AF_UNIX).connect_ex('server')",
    ],
)
def test_a_script_that_asks_a_program_or_a_server_is_read_every_time(run, line):
    Path("helper.py").write_text(line)
    assert [run.launch(), run.launch()] == [1, 2]


def test_a_secret_that_the_script_tries_as_a_path_is_not_stored(run):
    Path("helper.py").write_text("import os; os.path.isfile(os.environ['HF_TOKEN'])")
    run.launch()
    assert code_archive.read_archive("run/code.zip").read == b""
