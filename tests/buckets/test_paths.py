"""everstep's own work in a bucket, without a job."""

import errno
import os
import pickle
import threading
import traceback
from argparse import Namespace
from pathlib import Path

import multistorageclient as msc
import pytest
import torch
import torch.distributed.checkpoint as dcp
from botocore.client import BaseClient

from everstep.elastic.checkpoint import owner, storage_client
from everstep.elastic.checkpoint.megatron_tracker import (
    TRACKER,
    complete_iterations,
    folder_of,
    iterations,
    latest_iteration,
    point_tracker_at,
)
from everstep.elastic.checkpoint.owner import FolderTaken, Owner
from everstep.elastic.checkpoint.paths import path_of, remove_tree, subfolders
from everstep.elastic.checkpoint.retries import StorageUnreadable, is_transient
from everstep.elastic.checkpoint.skipped import SKIPPED, keep_as_release, set_aside
from everstep.elastic.linux.storage_waits import waits_below
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots import files
from everstep.elastic.snapshots.checksums import checksums_of
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.features.checkpoints.checkpointing.joint_writes import storage_error
from everstep.trainer.features.checkpoints.load_errors import diagnosed
from everstep.trainer.features.checkpoints.save_files.exclusive_files import exclusive_files
from everstep.trainer.features.checkpoints.save_files.file_writes import FileWrites
from everstep.trainer.features.checkpoints.save_files.own_files import Moment, SavedFiles, SaveTree
from everstep.trainer.features.checkpoints.save_files.save_folder import atomic_trackers
from everstep.trainer.features.checkpoints.save_files.save_writer import SaveWriter
from everstep.trainer.features.snapshots.added_state.harmless_files import HarmlessFiles
from everstep.trainer.features.steps.loop import CheckpointUnusable
from everstep.trainer.hooks import arguments
from everstep.trainer.hooks.arguments import check_buckets
from everstep.trainer.model.megatron_checkpoints import looks_whole, stored_at, verify
from tests.buckets.s3 import SECRET_KEY
from tests.e2e.torchrun.jobs import until
from tests.megatron.support.commands import everstep

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def write_checkpoint(save, iteration):
    writer = msc.torch.MultiStorageFileSystemWriter(str(folder_of(save, iteration)))
    dcp.save({"weight": torch.full([1000], float(iteration))}, storage_writer=writer)
    point_tracker_at(save, iteration)


def load_checkpoint(folder):
    state = {"weight": torch.zeros(1000)}
    dcp.load(state, storage_reader=msc.torch.MultiStorageFileSystemReader(str(folder)))
    return int(state["weight"][0])


def test_a_url_keeps_its_scheme_however_it_is_joined():
    url = path_of("msc://store/a/", "b")
    spellings = url, url.parent / "b", path_of(Path("msc://store/a/b")), path_of("/run", url)
    assert {str(each) for each in spellings} == {"msc://store/a/b"}
    assert str(pickle.loads(pickle.dumps(url)).absolute().resolve()) == "msc://store/a/b"
    assert str(url.relative_to(path_of("msc://store"))) == "a/b"
    assert type(path_of(url, "/local")) is type(Path())


def test_listings_tell_a_directory_from_its_namesakes(save):
    for name in "a/x.pt", "a/deep/y.pt", "a.1/z.pt":
        path_of(save, name).write_bytes(name.encode())
    folder = path_of(save, "a")
    assert {it.name: it.is_dir() for it in folder.iterdir()} == {"x.pt": False, "deep": True}
    assert [str(it) for it in folder.glob("*/*.pt")] == [f"{save}/a/deep/y.pt"]
    (listed,) = folder.glob("x.*")
    assert listed.stat() == (folder / "x.pt").stat()
    remove_tree(folder)
    assert not folder.exists()
    assert [it.name for it in subfolders(path_of(save), "a.*")] == ["a.1"]


def test_going_back_keeps_each_abandoned_checkpoint_loadable(save):
    for iteration in 2, 4, 6:
        write_checkpoint(save, iteration)
    set_aside(save, 2)
    write_checkpoint(save, 4)
    (again,) = set_aside(save, 2)
    assert (iterations(save), latest_iteration(save)) == ([2], 2)
    assert str(again) == f"{save}/{SKIPPED}/iter_0000004.1"
    assert sorted(map(load_checkpoint, path_of(save, SKIPPED).iterdir())) == [4, 4, 6]


@pytest.mark.parametrize("method", ["copy", "delete"])
@pytest.mark.parametrize("calls", [0, 1])
def test_a_move_that_is_cut_short_loses_nothing_and_can_be_repeated(
    on_s3, monkeypatch, method, calls
):
    write_checkpoint(on_s3, 2)
    plain, left = getattr(msc.StorageClient, method), iter(range(calls))

    def failing(*args, **kwargs):
        if next(left, None) is None:
            raise RuntimeError("the server is gone")
        plain(*args, **kwargs)

    with monkeypatch.context() as patches, pytest.raises(OSError, match="the server is gone"):
        patches.setattr(msc.StorageClient, method, failing)
        keep_as_release(on_s3, 2)
    storage_client._outages.clear()
    both = folder_of(on_s3, 2), path_of(on_s3, "release")
    assert {load_checkpoint(it) for it in both if stored_at(it).is_complete} == {2}
    assert load_checkpoint(keep_as_release(on_s3, 2)) == 2
    assert (iterations(on_s3), latest_iteration(on_s3)) == ([], 0)


def test_an_outage_is_not_taken_for_a_missing_checkpoint(s3, on_s3):
    write_checkpoint(on_s3, 2)
    s3.relay.fail()
    for look in latest_iteration, iterations, complete_iterations, files.shards_on_disk:
        storage_client._outages.clear()
        with pytest.raises(OSError, match="Input/output error") as raised:
            look(on_s3)
        assert is_transient(raised.value)


def test_calls_just_after_an_outage_do_not_wait_for_the_server(s3, on_s3, monkeypatch):
    monkeypatch.setattr(storage_client, "FAIL_FAST_SECONDS", 1000.0)
    s3.relay.fail()
    counts = []
    for _ in range(2):
        with pytest.raises(OSError, match="Input/output error"):
            latest_iteration(on_s3)
        counts.append(s3.relay.requests)
    assert counts[0] == counts[1]
    s3.relay.restore()
    monkeypatch.setattr(storage_client, "FAIL_FAST_SECONDS", 0.0)
    assert latest_iteration(on_s3) is None


def test_an_upload_that_hangs_counts_as_a_wait_for_storage(s3, on_s3):
    storage_client.package()
    s3.relay.fail(b"PUT ", hangs=True)
    saving = threading.Thread(target=msc.torch.save, args=[{}, f"{on_s3}/common.pt"])
    saving.start()
    until(lambda: "object storage" in [it.what for it in waits_below(os.getpid())], seconds=30)
    s3.relay.restore()
    saving.join()
    assert "object storage" not in [it.what for it in waits_below(os.getpid())]


def test_an_outage_fails_a_save_and_not_its_rank(s3, on_s3):
    s3.relay.fail(b".distcp")
    with pytest.raises(dcp.CheckpointException) as raised:
        write_checkpoint(on_s3, 2)
    assert "Failed to PUT" in storage_error(raised.value)


def test_a_load_tells_an_outage_from_damage(s3, on_s3):
    write_checkpoint(on_s3, 2)
    folder = folder_of(on_s3, 2)
    shard = folder / "__0_0.distcp"
    shard.write_bytes(bytes(shard.stat().st_size))
    with pytest.raises(CheckpointUnusable, match="__0_0"), diagnosed(folder):
        load_checkpoint(folder)
    s3.relay.fail()
    with pytest.raises(StorageUnreadable), diagnosed(folder):
        load_checkpoint(folder)
    # Megatron would start from random weights.
    with pytest.raises(StorageUnreadable), diagnosed(None):
        msc.os.path.isfile(f"{on_s3}/{TRACKER}")


def test_verification_finds_a_changed_byte_and_a_short_object(save):
    write_checkpoint(save, 2)
    folder = folder_of(save, 2)
    assert not verify(stored_at(folder)).damages
    shard = folder / "__0_0.distcp"
    content = bytearray(shard.read_bytes())
    content[len(content) // 2] ^= 1
    shard.write_bytes(bytes(content))
    assert "CRC-32" in verify(stored_at(folder)).damages[0]
    assert looks_whole(folder)
    shard.write_bytes(bytes(content[:-1]))
    assert not looks_whole(folder)


def test_a_replaced_plan_can_write_neither_tracker_nor_index(save):
    write_checkpoint(save, 2)
    old = SaveWriter(save)
    old.take_over()
    with atomic_trackers(lambda tracked: tracked - 1), msc.open(f"{save}/{TRACKER}", "r") as file:
        assert file.read() == "1"
    SaveWriter(save).take_over()
    with exclusive_files(old), atomic_trackers(check=old.check):
        for name in TRACKER, "iter_0000002/.metadata":
            with pytest.raises(OSError) as raised, msc.open(f"{save}/{name}", "wb") as file:
                file.write(b"4")
            assert raised.value.errno == errno.EBUSY
    assert load_checkpoint(folder_of(save, latest_iteration(save))) == 2


def test_only_the_scripts_own_objects_are_found_in_a_save(save):
    storage_client.package()
    harmless = HarmlessFiles(path_of(save), path_of(save, "non_persistent"))
    listed = SavedFiles(SaveTree(harmless), 2, None)
    writes = FileWrites()
    write_checkpoint(save, 2)
    msc.torch.save({"average": 1}, f"{save}/iter_0000002/ema.pt")
    writes.stop()
    seen = [path for path, _ in writes.files(harmless.by_name) if not harmless.by_name(path)]
    assert seen == [folder_of(save, 2) / "ema.pt"]
    assert listed.look(Moment.IN_CALL, []) == {"iter_0000002/ema.pt": Moment.IN_CALL}


@pytest.mark.parametrize("size", [1000, 70 << 20], ids=["one part", "several parts"])
def test_a_snapshot_is_written_found_and_removed(save, size):
    snapshot = SnapshotId(generation=1, step=4)
    buffer = memoryview(os.urandom(size))
    shard = path_of(snapshot.folder_in(save), files.shard_name(0, 1, "token"))
    files.write_shard(shard, checksums_of(buffer, b"index"), b"index", buffer)
    assert files.newest_on_disk(save) == snapshot
    with shard.open("rb") as file:
        files.read_header(file)
        assert file.read() == b"index" + buffer
    files.remove_up_to(save, 4)
    assert not path_of(snapshot.folder_in(save)).exists()


def test_a_second_job_is_kept_out(save, monkeypatch):
    monkeypatch.setattr(owner, "RENEW_SECONDS", 0.05)
    monkeypatch.setattr(owner, "STALE", 1000)
    first = Owner(save, "first", "the first job")
    first.claim(print)
    with first.renewed(), pytest.raises(FolderTaken, match="the first job"):
        Owner(save, "second", "the second job").claim(print)


def test_the_commands_list_verify_and_download_a_checkpoint(save, tmp_path):
    write_checkpoint(save, 2)
    assert "complete, latest" in everstep("checkpoint", "ls", save).stdout
    assert "iter_0000002: sound" in everstep("checkpoint", "verify", save).stdout
    folder_of(save, 2).download(tmp_path)
    assert load_checkpoint(tmp_path) == 2


def test_errors_quote_neither_signed_urls_nor_the_configuration(on_s3, monkeypatch, caplog):
    def fail(*_, **__):
        url = f"https://me:{SECRET_KEY}@host.invalid/key?X-Amz-Signature={SECRET_KEY}"
        raise RuntimeError(f"Cannot reach {url}")

    storage_client.package()
    for kind, name, said in (
        (BaseClient, "_make_api_call", "https://host.invalid/key)"),
        (msc, "resolve_storage_client", "Set MSC_CONFIG"),
    ):
        monkeypatch.setattr(kind, name, fail)
        with pytest.raises(OSError) as raised:
            latest_iteration(on_s3)
        told = "".join(traceback.format_exception(raised.value))
        assert said in told and SECRET_KEY not in told + caplog.text


def test_an_unknown_profile_is_refused_and_not_waited_for(s3):
    with pytest.raises(OSError, match="cannot use the profile `typo`") as raised:
        latest_iteration("msc://typo/gpt")
    assert not is_transient(raised.value)


def test_a_url_that_megatron_would_take_for_a_local_path_is_refused(monkeypatch):
    switch = Namespace(is_enabled=lambda: False)
    monkeypatch.setattr(arguments, "resolve_name", lambda _: switch)
    check_buckets(Namespace(save="saved", load="msc://store/base", enable_msc=True))
    with pytest.raises(InputRefused, match=r"--load msc://store/base: .* Add --enable-msc"):
        check_buckets(Namespace(save="saved", load="msc://store/base", enable_msc=False))


def test_a_run_directory_in_a_bucket_is_refused():
    refused = everstep("megatron", "--run-dir", "msc://store/run", "pretrain_gpt.py")
    assert refused.exit_code == 2 and "must be on a file system" in refused.output
