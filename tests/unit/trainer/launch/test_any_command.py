"""torchrun's forms of a command, and commands that do not call Megatron's `pretrain`."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from everstep.elastic.faults.parsing import fault_of
from everstep.elastic.run_files.job_stats import JobStats
from everstep.trainer.cli.main import app
from everstep.trainer.config.script import Form, Script
from everstep.trainer.launch.reading.command_form import as_python_file, script_of
from everstep.trainer.launch.reading.faults import check_injectable
from everstep.trainer.launch.reading.read_job import load_job_file
from everstep.trainer.launch.reading.script_command import Launch
from everstep.trainer.launch.reading.script_job_file import job_file
from everstep.trainer.launch.reading.source_search import may_use_megatron
from everstep.trainer.script import code_archive, user_files

PROGRAM = Form(is_program=True)


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("team/tools").mkdir(parents=True)
    for name in "team/__init__.py", "team/__main__.py", "team/tools/train.py", "train.py":
        Path(name).write_text("open('ran', 'w')")
    yield
    code_archive.release()
    assert not Path("ran").exists()


@pytest.mark.parametrize(
    ("module", "file"), [("team", "team/__main__.py"), ("team.tools.train", "team/tools/train.py")]
)
def test_a_module_is_found_without_importing_its_package(tmp_path, module, file):
    script = script_of(Form(is_module=True), module, ["-x"])
    assert script == Script(str(tmp_path / file), ("-x",), 0, module)
    assert script_of(PROGRAM, sys.executable, ["-m", module, "-x"]) == script


@pytest.mark.parametrize("module", ["nothing", "team.tools", "train.os", "", ".team"])
def test_a_module_that_python_cannot_run_is_refused(module):
    with pytest.raises(ValueError, match="no such module"):
        script_of(Form(is_module=True), module, [])


@pytest.mark.parametrize("wrapper", ["env", "only-on-compute-nodes"])
def test_the_script_after_a_wrapper_is_found(tmp_path, wrapper):
    script = script_of(PROGRAM, wrapper, ["A=1", sys.executable, "-u", "train.py", "python"])
    assert script == Script(str(tmp_path / "train.py"), ("python",), 0, wrapper=(wrapper, "A=1"))


@pytest.mark.parametrize(
    "words",
    [
        ["bash", "train.sh"],
        [sys.executable, "-O", "train.py"],
        ["/other/environment/python", "train.py"],
        ["sh", "-c", "echo prefix: /in/a/container", sys.executable, "train.py"],
    ],
)
def test_any_other_program_keeps_its_command_line(words):
    script = script_of(PROGRAM, words[0], words[1:])
    assert script.is_program and list(script.command("python")) == words


def install(monkeypatch, first_lines):
    Path("bin").mkdir()
    Path("bin/train").write_text(f"{first_lines}\nopen('ran', 'w')")
    Path("bin/train").chmod(0o755)
    Path("our env").symlink_to(sys.prefix)
    Path("other/bin").mkdir(parents=True)
    Path("other/bin/python").symlink_to(real := Path(sys.executable).resolve())
    Path("other/pyvenv.cfg").write_text(f"home = {real.parent}")
    monkeypatch.setenv("PATH", f"{Path.cwd()}/bin:{sys.prefix}/bin", prepend=os.pathsep)


def through_shell(python):
    return f"""#!/bin/sh\n'''exec' {python} "$0" "$@"\n' '''"""


@pytest.mark.parametrize(
    ("first_lines", "is_ours"),
    [
        (f"#!{sys.executable}", True),
        ("#! /usr/bin/env python3", True),
        ("#!/usr/bin/env -S python -u", True),
        (through_shell('"our env/bin/python"'), True),
        (through_shell('"$(dirname -- "$(realpath -- "$0")")"/\'../our env/bin/python\''), True),
        (through_shell("other/bin/python"), False),
        (f"#!{sys.executable} -E", False),
        ("#!/missing/python", False),
        ("#!/bin/sh", False),
        ("#!/it's", False),
        ("\x7fELF\0", False),
    ],
)
def test_a_program_is_a_script_only_if_our_python_runs_it(monkeypatch, first_lines, is_ours):
    install(monkeypatch, first_lines)
    program = script_of(PROGRAM, "train", ["-x"])
    script = Script(str(Path("bin/train").absolute()), ("-x",), 0)
    assert as_python_file(program) == (script if is_ours else program)


def test_a_python_program_is_never_given_unwanted_hooks(monkeypatch):
    install(monkeypatch, f"#!{sys.executable}")
    launch = Launch("train", [], form=PROGRAM)
    assert not launch.script.is_program
    resumed = ["megatron.resume_arguments=--resume"]
    assert Launch("train", [], form=PROGRAM, overrides=resumed).script.is_program


@pytest.mark.parametrize(
    ("source", "may"),
    [
        ("import os, torch.distributed as dist\nfrom yaml import load\nimport team", False),
        ("import helper", True),
        ("from installed.cli import main", True),
        ("import found_only_under_the_wrapper", True),
        ("import runpy", True),
    ],
)
def test_the_source_shows_whether_a_script_may_reach_megatron(monkeypatch, tmp_path, source, may):
    Path("site-packages/installed").mkdir(parents=True)
    Path("site-packages/installed/__init__.py").touch()
    for name in "helper.py", "site-packages/installed/cli.py":
        Path(name).write_text("from megatron.training import pretrain")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    Path("train.py").write_text(source)
    assert may_use_megatron(user_files.of_script("train.py")) is may


@pytest.mark.parametrize(
    ("target", "options", "why"),
    [
        ("train.py", {}, "the script does not import Megatron"),
        ("true", {"form": PROGRAM}, "everstep cannot look into the program true"),
        ("train.py", {"overrides": ["megatron.protection=restarts"]}, "megatron.protection is"),
    ],
)
def test_the_dry_run_writes_a_job_file_for_restarts_without_running_anything(target, options, why):
    launch = Launch(target, ["--fast"], 4, is_dry_run=True, **options)
    Path("job.yaml").write_text(text := job_file(launch.job()))
    assert "# Level of protection: restarts" in text and f"not higher because {why}" in text
    config = load_job_file(Path("job.yaml"))
    assert config == launch.job().config and not config.checkpoint.is_on


def test_updates_and_faults_at_a_step_are_refused(monkeypatch):
    config = Launch("train.py", [], 2).job().config
    running = "everstep.trainer.operations.running_job.RunningJob"
    monkeypatch.setattr(running, lambda _: SimpleNamespace(config=config, stats=JobStats()))
    assert "only restarts" in CliRunner().invoke(app, ["update", "run"]).stderr
    kill = {"kind": "sigkill", "target": {"replica": 1, "slot": 0}}
    with pytest.raises(ValueError, match="does not see its steps"):
        check_injectable([fault_of(1, kill | {"at_step": 3, "phase": "forward"})], config)


@pytest.mark.parametrize(
    ("training", "finding"),
    [
        ("torch.optim.SGD(model.parameters())", "own training loop"),
        ("model(torch.ones(1)).backward()", "own training loop"),
        (
            "subprocess.run([sys.executable, 'team/tools/train.py', *sys.argv[1:]])",
            "another process",
        ),
    ],
)
@pytest.mark.parametrize("saving", ["torch.save(model, 'ran')", "open('ran', 'wb')"])
def test_reading_a_script_with_its_own_loop_neither_trains_nor_saves(training, finding, saving):
    Path("train.py").write_text(
        "import subprocess, sys, torch, everstep\n"
        "torch.distributed.init_process_group('nccl')\n"
        f"model = torch.nn.Linear(1, 1)\ntry:\n    {training}\nfinally:\n    {saving}\n"
    )
    config = Launch("train.py", ["--lr", "1"], 2).job().config
    assert finding in config.megatron.why_no_hooks


def test_a_script_that_picks_its_gpu_by_the_device_count_is_read_to_its_end():
    Path("train.py").write_text("import torch, everstep\n1 % torch.cuda.device_count()")
    job = Launch("train.py", [], 2).job()
    assert "ended without calling pretrain" in job.config.megatron.why_no_hooks


def test_a_script_whose_read_fails_gets_restarts_but_a_syntax_error_is_refused():
    Path("train.py").write_text("import torch, everstep\ntorch.zeros(1).cuda()")
    launch = Launch("train.py", [], 2)
    assert "without a GPU" in launch.job().config.megatron.why_no_hooks
    Path("broken.py").write_text("import everstep\nraise ValueError('CUDA graphs need X')")
    launch = Launch("broken.py", [], 2)
    assert "graphs need X" in launch.job().config.megatron.why_no_hooks
    Path("typo.py").write_text("import everstep\n(")
    with pytest.raises(ValueError, match="SyntaxError"):
        Launch("typo.py", [], 2).job()
