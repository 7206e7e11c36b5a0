"""Compiled kernels reach the nodes of a later allocation."""

import json
import math
import os
import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZipFile

import psutil
import pytest

from everstep.elastic.run_files import ownership
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.features.warm_up import kernels
from everstep.trainer.tools.selftest.gpu_check import kept_kernels
from everstep.trainer.worker import kernel_keeper

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
TRITON = "TRITON_CACHE_DIR"


@pytest.fixture
def archive(tmp_path):
    return kernels.archive_of(tmp_path / "logs", 0, 1)


@pytest.fixture
def move_to(tmp_path, monkeypatch):
    def moving(node):
        for name in "TORCHINDUCTOR_CACHE_DIR", TRITON, "TRITON_HOME", "CUDA_CACHE_PATH":
            monkeypatch.delenv(name, raising=False)
        for name in "HOME", "TMPDIR":
            monkeypatch.setenv(name, str(tmp_path / node))
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / node))
        return kernels.default_folders()

    monkeypatch.setattr(kernels, "is_on_this_node", lambda folder: "nfs" not in folder.parts)
    return moving


def write(file, text="kernel", at=100):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    os.utime(file, (at, at))


def content(folder):
    return {str(it.relative_to(folder)): it.read_text() for it in folder.rglob("*") if it.is_file()}


def test_a_new_node_gets_the_complete_kernels_of_this_job_and_keeps_its_own(archive, move_to):
    old = move_to("old")
    for name, at in ("a/other_job", 10), ("a/kernel", 100), ("b", 100), ("unfinished", 300):
        write(old[TRITON] / name, at=at)
    write(old[TRITON] / "locks/kernel")
    kernels.pack(archive, old, 50, 200)
    new = move_to("new")
    write(new[TRITON] / "b", "own")
    kernels.unpack(archive.parent, new)
    assert content(new[TRITON]) == {"a/kernel": "kernel", "b": "own"}
    assert ownership.is_ours(archive.parents[1], f"logs/{archive.name}")


def test_an_archive_changes_only_for_new_kernels_and_stays_small(archive, move_to, monkeypatch):
    monkeypatch.setattr(kernels, "MAX_BYTES", 2 * len("kernel"))

    def pack_on_new_node(node, name):
        write((folders := move_to(node))[TRITON] / name)
        kernels.pack(archive, folders, 0, math.inf)
        with ZipFile(archive) as packed:
            return archive.stat().st_ino, [it.partition("/")[2] for it in packed.namelist()]

    assert pack_on_new_node("1", "a") == pack_on_new_node("2", "a")
    assert pack_on_new_node("3", "b")[1] == ["b", "a"]
    assert pack_on_new_node("4", "c")[1] == ["c", "b"]


def test_a_stage_does_not_pack_what_it_has_unpacked_of_another(archive, move_to):
    write((first := move_to("first"))[TRITON] / "a")
    kernels.pack(archive, first, 0, math.inf)
    kernels.unpack(archive.parent, last := move_to("last"))
    kernels.pack(kernels.archive_of(archive.parent, 7, 8), last, 0, math.inf)
    assert [*archive.parent.iterdir()] == [archive]


@pytest.mark.parametrize("is_whole", [True, False])
def test_a_group_of_triton_points_to_the_new_cache_or_is_left_out(archive, move_to, is_whole):
    folder = (old := move_to("old"))[TRITON] / "hash"
    write(folder / "add.json")
    write(folder / "add.cubin", at=100 if is_whole else 10)
    members = {name: str(folder / name) for name in ("add.json", "add.cubin")}
    write(folder / "__grp__add.json", json.dumps({"child_paths": members}))
    kernels.pack(archive, old, 50, 200)
    kernels.unpack(archive.parent, new := move_to("new"))
    group = new[TRITON] / "hash/__grp__add.json"
    assert group.exists() == is_whole
    if is_whole:
        paths = json.loads(group.read_text())["child_paths"]
        assert paths == {name: str(group.with_name(name)) for name in members}


def test_kernels_do_not_fill_a_disk(archive, move_to, monkeypatch):
    def leave_free(size):
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=size))

    write((old := move_to("old"))[TRITON] / "a", "a" * 1000)
    leave_free(1000)
    kernels.pack(archive, old, 0, math.inf)
    assert not archive.exists()
    leave_free(9000)
    kernels.pack(archive, old, 0, math.inf)
    kernels.unpack(archive.parent, new := move_to("new"))
    assert archive.exists() and not new[TRITON].exists()


def test_a_node_reads_only_the_kernels_that_it_lacks(archive, move_to):
    (folders := move_to("node"))[TRITON].mkdir(parents=True)
    (folders[TRITON] / "large").write_bytes(os.urandom(8 << 20))
    kernels.pack(archive, folders, 0, math.inf)
    before = psutil.Process().io_counters().read_chars
    kernels.unpack(archive.parent, folders)
    kernels.pack(archive, folders, 0, math.inf)
    assert psutil.Process().io_counters().read_chars - before < 4 << 20


def test_a_user_without_an_account_has_torchs_folder(move_to, monkeypatch):
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    for name in "LOGNAME", "USER", "LNAME", "USERNAME":
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(os, "getuid", lambda: 987654)
    assert move_to("pod")["TORCHINDUCTOR_CACHE_DIR"] == Path(default_cache_dir())


def test_caches_that_the_user_has_chosen_or_that_are_shared_are_left_alone(move_to, monkeypatch):
    assert move_to("nfs") == {}
    inductor = move_to("node")["TORCHINDUCTOR_CACHE_DIR"]
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(inductor))
    monkeypatch.setenv(TRITON, "/volume")
    assert [*kernels.default_folders()] == ["TORCHINDUCTOR_CACHE_DIR", "CUDA_CACHE_PATH"]


@pytest.mark.parametrize("trouble", ["cut short", "garbled", "of another torch", "another user's"])
def test_a_doubtful_archive_is_not_unpacked(archive, move_to, monkeypatch, trouble):
    write((old := move_to("old"))[TRITON] / "a")
    kernels.pack(archive, old, 0, math.inf)
    if trouble == "cut short":
        archive.write_bytes(archive.read_bytes()[:-30])
    elif trouble == "garbled":
        data = bytearray(archive.read_bytes())
        data[data.index(b"_DIR/a") + 8] ^= 1
        archive.write_bytes(data)
    elif trouble == "of another torch":
        monkeypatch.setattr(kernels, "version", lambda _: "99.0")
    else:
        monkeypatch.setattr(os, "getuid", lambda: archive.stat().st_uid + 1)
    kernels.unpack(archive.parent, {TRITON: (new := archive.parents[1] / "new")})
    assert not new.exists()


def rank(replica=0, stage=0, slot=0):
    return SimpleNamespace(
        plan=SimpleNamespace(generation=1, full_tp_replicas=(0, 1)),
        place=Coordinate(replica=replica, stage=stage, slot=slot),
        config=SimpleNamespace(parallel=SimpleNamespace(pipeline=8)),
    )


def test_one_rank_of_a_stage_packs_and_a_new_node_unpacks(archive, move_to, monkeypatch):
    monkeypatch.setattr(kernel_keeper, "SETTLING_SECONDS", 0)
    write(move_to("old")[TRITON] / "a", at=psutil.Process().create_time())
    for assignment in rank(replica=1), rank(stage=1), rank(slot=1), rank():
        keeper = kernel_keeper.KernelKeeper(archive.parent, list)
        keeper.step_done(assignment)
        assert (keeper.child is not None) == (assignment == rank())
    assert keeper.child.join() == 0

    new = move_to("new")
    (keeper := kernel_keeper.KernelKeeper(archive.parent, list)).unpack()
    assert keeper.child.join() == 0
    assert content(new[TRITON]) == {"a": "kernel"}


def test_a_worker_that_is_still_unpacking_packs_after_a_later_step(archive, move_to, monkeypatch):
    monkeypatch.setattr(kernel_keeper, "SETTLING_SECONDS", 0)
    write(move_to("node")[TRITON] / "a", at=psutil.Process().create_time())
    keeper = kernel_keeper.KernelKeeper(archive.parent, list)
    keeper.child = SimpleNamespace(has_ended=False)
    keeper.step_done(rank())
    keeper.child = None
    keeper.step_done(rank())
    assert keeper.child.join() == 0 and archive.exists()


@pytest.mark.chaos
def test_inductor_accepts_its_unpacked_cache(tmp_path, monkeypatch):
    monkeypatch.delenv("TORCHDYNAMO_DISABLE", raising=False)
    machine = SimpleNamespace(is_emulated=False)
    session = SimpleNamespace(machine=machine, folder=tmp_path, limit_seconds=600)
    rows = [*kept_kernels.on_a_new_node(session, device="cpu")]
    assert [row.verdict for row in rows] == ["holds", "holds"]
