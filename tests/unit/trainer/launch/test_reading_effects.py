"""Reading a script leaves nothing behind, and turns away no script that torchrun would run."""

import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from select import select
from shutil import copytree

import psutil
import pytest

from everstep.elastic.linux import landlock
from everstep.elastic.linux.system_calls import pidfd_open
from everstep.trainer.config.script import Script
from everstep.trainer.inspection.read_process import MAY_CREATE_FILES
from everstep.trainer.launch.reading.flags import read_flags
from everstep.trainer.launch.reading.script_command import Launch
from everstep.trainer.model import in_subprocess
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.script import code_archive, user_files
from everstep.trainer.script.execs import parse_exec
from tests.measuring import in_a_new_process

IMPORTS = "import atexit, os, shutil, subprocess, sys, tempfile\nfrom pathlib import Path\n"
TRAINS = "torch.autograd.backward([])"
SHOWS_FILES = """
found = [(str(it), it.is_file() and it.read_text()) for it in sorted(Path().rglob("*"))]
sys.exit(str(found))
"""


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    (tmp_path / "work/old/deep").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    Path("old/deep/data").write_text("tokens")
    Path("link").symlink_to("old/deep/data")
    yield
    code_archive.release()


def files():
    return {str(it): it.is_file() and it.read_text() for it in Path().rglob("*")}


def script(source):
    (path := Path.cwd().parent / "train.py").write_text(f"{IMPORTS}import torch\n{source}")
    return Script(str(path), (), 2)


def finding(source):
    return read_flags(script(source)).settings["megatron"]["why_not"]["hooks"]


@pytest.mark.parametrize(
    "habit",
    [
        "os.makedirs('out/logs'); open('out/logs/a', 'w').write('a'); open('lock', 'x')",
        "shutil.rmtree('old'); os.mkdir('old'); Path('old/new').touch()",
        "open('link', 'a').write(' and more')",
        "Path('old/a').touch(); os.rename('old', 'bak'); open('bak/deep/data', 'w').write('b')",
        "os.replace(tempfile.mkstemp(dir='old')[1], 'old/deep/data')",
        "shutil.copytree('old', 'copy'); os.unlink('link'); os.symlink('copy/deep/data', 'link')",
        "os.mkdir('out'); os.chdir('out'); Path('a').write_text(Path.cwd().name); os.chdir('..')",
        "os.remove('old/deep/data'); os.removedirs('old/deep')",
        "os.link('old/deep/data', 'hard'); open('hard', 'w').write('c')",
        "shutil.move('old', it := tempfile.mkdtemp()); shutil.rmtree(it)",
    ],
)
def test_a_script_sees_its_changes_to_files_and_nobody_else_does(habit):
    before, copy = files(), copytree(".", "../copy", symlinks=True)
    command = [sys.executable, "-c", IMPORTS + habit + SHOWS_FILES]
    plain = subprocess.run(command, cwd=copy, capture_output=True, text=True).stderr.strip()
    # In hex, the message names no new file, which would have the script read again.
    with pytest.raises(ValueError, match=f"began: {plain.encode().hex()}$"):
        finding(habit + SHOWS_FILES.replace("str(found)", "str(found).encode().hex()"))
    assert files() == before


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_a_script_changes_only_its_own_copy_of_an_sqlite_database(mode):
    source = """
import sqlite3
os.mkdir("out")
for name in "out/new.db", ":memory:", ":memory:":
    sqlite3.connect(name).execute("create table runs (name)")
sqlite3.dbapi2.connect(database="runs.db").executescript("insert into runs values (2)")
found = sqlite3.connect("file:runs.db?mode=ro", uri=True).execute("select * from runs")
assert [*found] == [(1,), (2,)]
"""
    with closing(sqlite3.connect("runs.db")) as database:
        database.executescript(f"pragma journal_mode={mode}; create table runs as select 1")
        assert "own training loop" in finding(source + TRAINS)
        assert [*database.execute("select * from runs")] == [(1,)]
    assert not Path("out").exists()


@pytest.mark.parametrize("option", ["mode=ro", "cache=shared&immutable=1"])
def test_a_read_only_sqlite_database_is_not_copied(option):
    source = f"""
import sqlite3
shard = sqlite3.connect("file:shard.db?{option}", uri=True)
assert shard.execute("pragma database_list").fetchone()[2] == "{Path("shard.db").resolve()}"
"""
    with closing(sqlite3.connect("shard.db")) as database:
        database.execute("create table texts as select 1")
    assert "own training loop" in finding(source + TRAINS)


def test_no_handler_runs_and_no_child_or_temporary_file_is_left():
    source = f"""
child = subprocess.Popen(["tail", "-f", "/dev/null"], start_new_session=True)
# Unlike os.system, this function may still write.
from posix import system
system(f"echo {{child.pid}} {{tempfile.mkdtemp()}} > made")
atexit.register(system, "touch ran")
try:
    {TRAINS}
except BaseException:
    system("touch ran")
    sys.exit(1)
"""
    assert "own training loop" in finding(source)
    child, folder = Path("made").read_text().split()
    assert not (Path("ran").exists() or psutil.pid_exists(int(child)) or Path(folder).exists())


@pytest.mark.skipif(not landlock.version(), reason="this kernel has no Landlock")
def test_programs_can_read_and_use_temporary_files_but_change_none_of_the_users():
    before = files()
    source = """
os.system("rm -r old; echo more >> link; : > link; mv old new; touch other")
assert subprocess.check_output("mktemp > /dev/null && cat link", shell=True) == b"tokens"
"""
    assert "own training loop" in finding(source + TRAINS)
    assert files() == before


def test_a_folder_that_another_program_needs_is_created_only_for_an_update(monkeypatch):
    source = "shutil.rmtree('old'); os.mkdir('out'); assert not os.system('touch out/a')"
    with pytest.raises(Inconclusive, match="AssertionError"):
        read_flags(script(source))
    assert not Path("out").exists()
    monkeypatch.setenv(MAY_CREATE_FILES, "1")
    monkeypatch.setattr(in_subprocess, "_ask", in_a_new_process)
    (note,) = read_flags(script(source)).notes
    assert f"has created {Path('out').absolute()}," in note and Path("old/deep/data").exists()


def test_a_script_that_is_refused_changes_no_file():
    before, broken = files(), script("import everstep\nshutil.rmtree('old')\nmistake")
    with pytest.raises(ValueError, match="NameError"):
        Launch(broken.path, [], 2, is_dry_run=True).job()
    assert files() == before


def test_a_library_gets_the_current_gpu_and_a_commands_own_package_sees_cuda(monkeypatch):
    monkeypatch.setattr(in_subprocess, "_ask", in_a_new_process)
    Path("site-packages").mkdir()
    Path("site-packages/kernels.py").write_text(
        "from torch import cuda\nassert not cuda.is_available()\n"
        "cuda.get_device_properties(cuda.current_device()).major"
    )
    Path("site-packages/team.py").write_text(
        f"import torch, kernels\nassert torch.cuda.is_available()\ndef main(): {TRAINS}"
    )
    source = "sys.path.append('site-packages')\nfrom team import main\n"
    source += "if __name__ == '__main__':\n    sys.exit(main())\n"
    code_archive.hold(user_files.of_script(script(source).path))
    assert "own training loop" in finding(source)


def test_checks_for_a_gpu_and_gloo_groups_do_not_stop_the_read():
    source = """
import torch.distributed as dist
has_gpu, gpus = torch.cuda.is_available(), torch.cuda.device_count()
assert has_gpu and gpus > 0
dist.init_process_group("nccl", "env://")
dist.broadcast_object_list(["name"], group=(group := dist.new_group(backend="gloo")))
dist.monitored_barrier(group)
"""
    assert "own training loop" in finding(source + TRAINS)


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ("os._exit(3)", "ended with exit code 3"),
        ("sys.exit(0)", "ended without calling pretrain"),
        ("gpus = torch.cuda.device_count()\nassert gpus == 64", "without a GPU"),
        ("torch.distributed.init_process_group()\nassert False", "without its process group"),
        ("try: torch.zeros(1).cuda()\nexcept BaseException: sys.exit(1)", "without a GPU"),
        ("os.execvp('touch', ['touch', 'ran'])", "another process"),
    ],
)
def test_a_script_that_the_read_cannot_judge_gets_restarts_and_the_reason(source, why):
    assert why in finding(source) and not Path("ran").exists()


def test_an_exec_of_python_is_followed_with_its_variables_and_private_files():
    source = """
if "READY" not in os.environ:
    os.mkdir("out")
    os.execve(sys.executable, [*sys.orig_argv, "again"], os.environ | {"READY": "1"})
assert sys.argv[1:] == ["again"] and Path("out").is_dir()
"""
    assert "own training loop" in finding(source + TRAINS) and not Path("out").exists()


def test_an_exec_keeps_pythons_options_and_must_name_a_file_or_module():
    made = parse_exec(script(""), ["-u", "-W", "ignore", "-m", "team.train", "-u"], {})
    assert made.options == ("-u", "-W", "ignore")
    assert (made.script.module, made.script.arguments) == ("team.train", ("-u",))
    assert parse_exec(script(""), ["-c", "pass"], {}) is None


def test_a_second_read_can_be_shown_the_folders_of_the_first():
    read_flags(script("assert os.listdir('runs') == ['0']"), str(Path("runs/0").absolute()))
    assert not Path("runs").exists()


def test_ctrl_c_ends_the_read_without_running_a_handler():
    os.mkfifo("started")
    source = """
import posix, signal
try:
    Path("started").write_text(str(os.getppid()))
    signal.pause()
finally:
    posix.system("touch ran")
"""
    program = f"from {read_flags.__module__} import *; read_flags({script(source)!r})"
    with subprocess.Popen([sys.executable, "-c", program], start_new_session=True) as launcher:
        keeper = psutil.Process(int(Path("started").read_text()))
        (reader,), ended = keeper.children(), pidfd_open(keeper.pid)
        os.killpg(launcher.pid, signal.SIGINT)
    select([ended], [], [])
    os.close(ended)
    assert not (reader.is_running() or Path("ran").exists())
