"""What a script can and cannot do while a spare pretends to be one of its ranks."""

import _io
import fcntl
import logging
import multiprocessing
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest
import torch
import torch.distributed as dist
from filelock import FileLock
from safetensors.torch import save_file

from everstep.trainer.base.children import Child
from everstep.trainer.features.in_place.runs import ScriptRuns
from everstep.trainer.features.warm_up.run import ranks_to_play, warm_up

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


def job(tensor=1, pipeline=1, replicas=2, adjacent=0, modules=()):
    sizes = {"tensor": tensor, "pipeline": pipeline, "replicas": replicas}
    return SimpleNamespace(
        job="job",
        cluster=SimpleNamespace(devices_per_node=8),
        parallel=SimpleNamespace(**sizes, devices=tensor * pipeline * replicas),
        megatron=SimpleNamespace(adjacent_replicas=adjacent, modules=modules),
    )


INHERITED = []


def forget_inherited_groups():
    """An earlier test may have built a model. In a fork, ending its gloo group would hang."""
    if dist.is_initialized():
        world = dist.distributed_c10d._world
        INHERITED.extend(world.pg_map.items())
        world.pg_names.clear()
        dist.destroy_process_group()


def why_cold(script, then=lambda: None, **layout):
    """Warm up a new process with the function `script`, and call `then` in it."""

    def main(parent):
        forget_inherited_groups()
        why = warm_up(job(**layout), 0, lambda _: script())
        then()
        parent.send(why)

    child = Child(main, ())
    try:
        return child.connection.recv()
    finally:
        child.kill()
        child.join()


def files():
    return {str(it): it.is_dir() or it.read_text() for it in Path().rglob("*")}


@pytest.fixture(autouse=True)
def before(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("saved").mkdir()
    Path("saved/tracker").write_text("3")
    Path("log").write_text("the real rank's")
    return files()


def test_a_spare_plays_a_first_a_middle_and_a_last_stage():
    assert ranks_to_play(job(tensor=2)) == [0]
    assert ranks_to_play(job(tensor=2, pipeline=2)) == [0, 4]
    assert ranks_to_play(job(tensor=2, pipeline=8)) == [0, 16, 28]
    assert ranks_to_play(job(tensor=2, pipeline=3, adjacent=1)) == [0, 2, 4]
    language = SimpleNamespace(first=2, stages=2, width=2, replicas=2)
    vision = SimpleNamespace(first=0, stages=1, width=1, replicas=2)
    assert ranks_to_play(job(modules=[language, vision])) == [0, 2, 6]


def test_output_and_changes_to_files_are_discarded(before, capfd):
    def script():
        os.write(1, b"iteration 1")
        Path("log").write_text("mine")
        with Path("log").open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write("more")
        assert Path("log").read_text() == before["log"]
        Path("new/folder").mkdir(parents=True)
        Path("new/folder/done").touch()
        with tempfile.NamedTemporaryFile(dir="saved", delete=False) as file:
            Path(file.name).replace("saved/tracker")
        with tempfile.TemporaryDirectory() as folder:
            (own := Path(folder, "own")).write_text("temporary")
            assert own.read_text() == "temporary"
            shutil.copy(own, "log")
            shutil.move(own, "log")
        assert not own.exists()
        with FileLock("saved/lock", timeout=0):
            Path("latest").symlink_to("saved")
        numpy.save("index.npy", numpy.zeros(2))
        torch.save(torch.zeros(2), "log")
        save_file({"a": torch.zeros(2)}, "log")
        shutil.rmtree("saved")
        Path("log").unlink()
        worker = multiprocessing.get_context("fork").Process(target=Path("forked").touch)
        worker.start()
        worker.join()
        assert subprocess.check_output(["uname", "-s"])

    assert why_cold(script) == ""
    assert files() == before
    assert capfd.readouterr() == ("", "")


def test_a_warm_spare_writes_again_even_through_functions_that_it_imported_meanwhile(capfd):
    kept, variables = [], dict(os.environ)

    def script():
        assert os.environ["EVERSTEP_WARM_UP"] == "1"
        kept.append(os.mkdir)

    def as_rank():
        assert os.environ.keys() == variables.keys()
        kept[0]("new")
        torch.save(7, "new/file")
        os.write(1, b"iteration 1")

    assert why_cold(script, as_rank) == ""
    assert torch.load("new/file") == 7
    assert capfd.readouterr().out == "iteration 1"


def test_compilers_fill_their_caches():
    def script():
        # This puts one of everstep's frames between a compiler and its subprocess.
        ScriptRuns().begin(None)
        code = "os.mkdir('cache'); subprocess.run('echo kernel > cache/cubin', shell=True)"
        exec(code, globals() | {"__name__": "triton.runtime.cache"})

    assert why_cold(script) == ""
    assert Path("cache/cubin").read_text() == "kernel\n"


def run_in_thread():
    def remove():
        with suppress(BaseException):
            os.system("uname; rm log")

    (thread := threading.Thread(target=remove)).start()
    thread.join()


def start_logger():
    def deliver():
        meeting.wait()
        meeting.wait()

    meeting = threading.Barrier(2)
    threading.Thread(target=deliver).start()
    meeting.wait()


UNFIT = {
    "runs rm": lambda: subprocess.run(["rm", "log"], check=False),
    "runs uname;": run_in_thread,
    "edits": lambda: Path("log").open("r+").close(),
    "log in a way": lambda: _io.FileIO("log", "w"),
    "runs.db in a way": lambda: sqlite3.connect("runs.db"),
    "log open": lambda: logging.getLogger("own").addHandler(logging.FileHandler("log")),
    "leaves a thread": start_logger,
    "shared memory": lambda: SharedMemory(create=True, size=1).unlink(),
    "maps a file": lambda: torch.from_file("log", shared=True, size=1).zero_(),
    "SystemExit: not for me": lambda: sys.exit("not for me"),
    "sends a signal": lambda: os.kill(os.getppid(), signal.SIGCONT),
    "spawns": lambda: multiprocessing.get_context("spawn").Process(target=print).start(),
    "its own FileStore": lambda: dist.FileStore("store", 1),
    "of test_warm_up.py as rank 0: ZeroDivisionError": lambda: 1 / 0,
}


@pytest.mark.parametrize("why", UNFIT)
def test_a_script_that_cannot_run_alone_leaves_the_spare_cold_and_isolated(before, why):
    assert why in why_cold(UNFIT[why], then=Path("late").touch)
    assert files() == before


def test_a_spare_connects_to_no_server():
    with socket.create_server(("127.0.0.1", 0)) as server:
        host, port = address = server.getsockname()
        why = why_cold(lambda: socket.create_connection(address))
        assert why == f"the script uses the network ({host}:{port})"
        assert "own TCPStore" in why_cold(lambda: dist.TCPStore(host, port))
        assert not why_cold(lambda: dist.init_process_group("gloo", f"tcp://{host}:{port}"))
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()


def test_collectives_are_answered_locally_and_later_stages_hear_rank_0():
    kept = []

    def script():
        dist.init_process_group("gloo")
        rank, gathered = dist.get_rank(), [None] * 4
        dist.broadcast_object_list(name := ["run 7" if rank == 0 else None])
        dist.all_gather_object(gathered, rank)
        kept.append(pair := dist.new_group([0, 2]))
        dist.all_reduce(count := torch.tensor(3), group=pair, async_op=True).wait()
        assert (name, gathered, count, dist.get_backend(pair)) == (["run 7"], [rank] * 4, 6, "gloo")
        dist.all_to_all_single(tokens := torch.empty(4), torch.arange(4.0), [2, 2], [2, 2], pair)
        assert tokens.tolist() == [rank, rank + 1] * 2
        if rank == 0:
            dist.send(torch.tensor([16, 2, 32]), 2)
        dist.recv(shape := torch.full((3,), -1), 2 - rank)
        assert shape.tolist() == [16, 2, 32]
        dist.destroy_process_group()

    def as_rank():
        dist.init_process_group("gloo", store=dist.FileStore("store", 1), rank=0, world_size=1)
        assert type(dist.group.WORLD) is dist.ProcessGroup
        with pytest.raises(RuntimeError, match="group of this spare's warm-up"):
            kept[-1].allreduce([torch.ones(1)])

    assert why_cold(script, as_rank, pipeline=2) == ""


def test_python_may_create_its_bytecode_folders_but_the_script_may_not_write_there(tmp_path):
    (tmp_path / "new_module.py").touch()
    (cache := tmp_path / "cache").mkdir()

    def script():
        sys.pycache_prefix, sys.dont_write_bytecode = str(cache), False
        sys.path.append(str(tmp_path))
        __import__("new_module")
        (cache / "result").write_text("discarded")

    assert why_cold(script) == ""
    assert [*cache.rglob("new_module*.pyc")] and not (cache / "result").exists()
