"""`everstep emulate` and `python -m tests.emulator`, as somebody would type them."""

import os
import pty
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from everstep.trainer.tools.emulator import build, command, environment
from everstep.trainer.tools.emulator.build import CannotEmulate
from tests.add_ons import add_on
from tests.emulator import ROOT

EMULATE = (sys.executable, "-m", "everstep", "emulate")
FOR_TESTS = (sys.executable, "-m", "tests.emulator")
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
SECOND_CONTEXT = "import torch; [torch.ones(1, device=each) for each in range(2)]"
WITH_ENGINE = """
import torch, transformer_engine.pytorch as engine
assert engine.Linear(16, 8)(torch.ones(2, 16, device=0)).shape == (2, 8)
torch.ones(1, device=1)
"""
FINDS_NOTHING = """
import ctypes, importlib.util, sys
sys.path.clear()
for name in "megatron", "triton", "transformer_engine":
    assert not importlib.util.find_spec(name)
sys.exit(int(sys.argv[1]))
"""
COUNTS_CTRL_C = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGUSR1})
print("ready", flush=True)
count = 0
while signal.sigwaitinfo({signal.SIGINT, signal.SIGUSR1}).si_signo == signal.SIGINT:
    count += 1
    print("interrupted", flush=True)
raise SystemExit(40 + count)
"""


def emulate(*arguments, program=EMULATE, cwd=ROOT):
    return subprocess.run([*program, *arguments], cwd=cwd, capture_output=True, text=True)


def started(script, **options):
    return subprocess.Popen([*EMULATE, "--gpus", "1", "--", "sh", "-c", script], **PIPES, **options)


@pytest.mark.chaos
def test_collectives_under_plain_torchrun_give_what_gloo_gives():
    script = Path(__file__).with_name("collectives_beside_gloo.py")
    ended = emulate("--gpus", "3", "--", "torchrun", "--standalone", "--nproc-per-node=3", script)
    assert (ended.returncode, "emulator reports" in ended.stderr) == (0, False), ended.stderr
    assert ended.stdout.count("has the results of gloo") == 3


def test_a_report_fails_the_tests_command():
    ended = emulate("--gpus", "2", "--", sys.executable, "-c", SECOND_CONTEXT, program=FOR_TESTS)
    assert ended.returncode == 3
    assert "CONTEXT: this process also uses GPU 1" in ended.stderr


def test_the_launcher_of_an_earlier_release_finds_the_gpus(tmp_path):
    launch = tmp_path / "everstep/trainer/launch"
    launch.mkdir(parents=True)
    (tmp_path / "everstep/__init__.py").touch()
    (launch / "preflight.py").write_text("count_accelerators = _is_installed = None")
    counts = "import everstep.trainer.launch.preflight as it; print(it.count_accelerators())"
    command = "env", "-C", tmp_path, sys.executable, "-c", counts
    ended = emulate("--gpus", "2", "--", *command)
    assert ended.stdout == "2\n", ended.stderr


def test_a_users_command_has_transformer_engine_and_keeps_its_code_after_a_report(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    # Transformer Engine imports triton, which .venv has only beside Megatron.
    monkeypatch.setenv("PYTHONPATH", str(add_on("megatron")), prepend=os.pathsep)
    ended = emulate("--gpus", "2", "--transformer-engine", "--", sys.executable, "-c", WITH_ENGINE)
    assert ended.returncode == 0, ended.stderr
    assert "CONTEXT: this process also uses GPU 1" in ended.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["--gpus", "1", "sh", "-c", "echo no >&2; exit 7"], 7, "no\n"),
        (["--gpus", "1", "--", "no-such-program"], 127, "Cannot run no-such-program"),
        (["--gpus", "1", "--", "setup.py"], 126, "Write: python setup.py"),
        (["--gpus", "17", "--", "true"], 2, "between 1 and 16"),
    ],
)
def test_the_exit_code_says_what_went_wrong(arguments, code, message):
    ended = emulate(*arguments)
    assert ended.returncode == code and message in ended.stderr
    assert "did not find" not in ended.stderr


@pytest.mark.parametrize(
    ("arguments", "advised"),
    [
        ("0", []),
        ("1", ["Megatron", "triton", "Transformer Engine"]),
        ("1 --transformer-impl=local", ["Megatron", "triton"]),
    ],
)
def test_a_failed_command_is_told_which_imports_it_did_not_find(arguments, advised):
    ended = emulate("--gpus", "1", "--", sys.executable, "-c", FINDS_NOTHING, *arguments.split())
    assert re.findall(r"^- ([\w ]+)", ended.stderr, re.MULTILINE) == advised


def test_a_script_that_replaces_pythonpath_is_warned_of(tmp_path):
    script = "# PYTHONPATH=old\nPYTHONPATH=/kept:${PYTHONPATH}\nexport PYTHONPATH=/megatron\n"
    (tmp_path / "train.sh").write_text(script)
    ended = emulate("--gpus", "1", "--", "sh", tmp_path / "train.sh")
    assert ended.stderr.count("train.sh replaces PYTHONPATH") == 1
    assert "export PYTHONPATH=/megatron" in ended.stderr


def test_sigterm_reaches_the_command_and_the_processes_that_it_leaves(tmp_path):
    saves = "trap 'echo saved; exit' TERM; echo $$; read line"
    (tmp_path / "job.sh").write_text(saves)
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    script = f"setsid sh {tmp_path}/job.sh; true"
    with started(script, env=os.environ | {"TMPDIR": str(temporary)}) as ours:
        theirs = int(ours.stdout.readline())
        ours.terminate()
        assert ours.wait() == 128 + signal.SIGTERM
        assert ours.stdout.read() == "saved\n"
    assert not psutil.pid_exists(theirs)
    assert not any(temporary.iterdir())


def test_another_signal_kills_a_process_that_does_not_stop(tmp_path):
    (tmp_path / "job.sh").write_text("trap 'echo no' TERM; echo $$; while :; do read line; done")
    with started(f"sh {tmp_path}/job.sh; true") as ours:
        theirs = int(ours.stdout.readline())
        ours.terminate()
        assert ours.stdout.readline() == "no\n"
        ours.terminate()
        assert ours.wait() == 128 + signal.SIGTERM
    assert not psutil.pid_exists(theirs)


def test_a_background_process_outlives_a_command_that_has_ended_by_itself():
    with started("exec 3<&0; cat <&3 &") as ours:
        assert ours.wait() == 0
        assert ours.communicate("still there")[0] == "still there"


@pytest.mark.parametrize("sender", ["terminal", "group", "process"])
def test_sigint_reaches_the_command_once(sender):
    keyboard, terminal = pty.openpty()
    line = "setsid", "--ctty", *EMULATE, "--gpus", "1", "--", sys.executable, "-c", COUNTS_CTRL_C
    with subprocess.Popen(line, **PIPES | {"stdin": terminal}) as ours:
        assert ours.stdout.readline() == "ready\n"
        if sender == "terminal":
            os.write(keyboard, b"\x03")
        else:
            os.kill(-ours.pid if sender == "group" else ours.pid, signal.SIGINT)
        assert ours.stdout.readline() == "interrupted\n"
        ours.send_signal(signal.SIGUSR1)
        assert ours.wait() == 41
    os.close(keyboard)
    os.close(terminal)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_stops_the_compiler_and_removes_its_files(number, tmp_path):
    os.mkfifo(pipe := tmp_path / "pid")
    (compiler := tmp_path / "compiler").write_text(
        f"touch $TMPDIR/part; tail -f /dev/null & echo $! > {pipe}; wait"
    )
    cache = tmp_path / "cache"
    variables = {build.CACHE: str(cache), "CXX": f"sh {compiler}"}
    with started("true", env=os.environ | variables) as ours:
        helper = psutil.Process(int(pipe.read_text()))
        ours.send_signal(number)
        assert ours.wait() == 128 + number
    helper.wait(60)
    assert [each.suffix for each in cache.iterdir()] == [".lock"]


def test_a_compiler_shows_progress_and_its_first_errors(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv(build.CACHE, str(tmp_path))
    monkeypatch.setenv("CXX", "sh -c 'seq 100000; exit 1'")
    monkeypatch.setattr(build, "PROGRESS_SECONDS", 1e-4)
    with pytest.raises(CannotEmulate, match=r"\n20\nIt needs .* C\+\+20"):
        build.built_library()
    assert "Still compiling after 0 s." in capsys.readouterr().err


def test_all_that_the_emulator_lacks_is_named_at_once(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setattr(build, "installed_torch", lambda: (tmp_path, {"cuda": "13.0"}))
    monkeypatch.setattr(command, "ENGINE", tmp_path)
    with pytest.raises(CannotEmulate) as refusal:
        command.variables(2, transformer_engine=True)
    for remedy in build.CPU_INDEX, "Install the package g++", environment.INSTALL_ENGINE:
        assert remedy in str(refusal.value)


def test_users_are_told_to_install_the_transformer_engine_that_the_tests_use():
    wanted = f"engine.alone = transformer_engine=={environment.ENGINE_VERSION} einops=="
    assert wanted in (ROOT / "versions.mk").read_text()
