"""Listing, serving, reading and removing a checkpoint with shards on several nodes' disks."""

from __future__ import annotations

import asyncio
import shutil
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

import pytest
import torch
from builders import model_shape
from msgspec.structs import replace
from saved import numbered, save

from benchmarks.lib.shapes import atom_counts, tensor_specs
from everstep.elastic.agent import node_disk
from everstep.elastic.agent.node_disk import NodeDisk
from everstep.elastic.checkpoint.manifest import (
    MANIFEST,
    CheckpointId,
    DamagedCheckpoint,
    StateKind,
    index_file,
)
from everstep.elastic.checkpoint.node_directory import (
    finalize_local_checkpoint,
    list_local_checkpoints,
    node_folder,
    remove_local_checkpoints,
)
from everstep.elastic.checkpoint.node_local import LocalCheckpoint, complete_checkpoints, sources
from everstep.elastic.checkpoint.served_files import FileServer, open_served, served_checkpoint
from everstep.elastic.checkpoint.verify import verify
from everstep.ntp.layout.boxes import Box
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.own_loop.weights.chunk_file import StateChunk, read_chunks

SHAPE = model_shape(layers=1)
LAYOUT = full_layout(atom_counts(SHAPE), 2, 2)
ID = CheckpointId(9, 2)
TOKEN = "of-the-job"
SILENCE_SECONDS = 10.0
"""Spent only by a test that fails."""
Result = TypeVar("Result")


def write_parts(root: Path, step: int = ID.step) -> list[Path]:
    """A checkpoint on two nodes: each has the shares of one replica. Returns their directories."""
    saved = save(root / "whole", SHAPE, LAYOUT, step=step)
    whole = root / "whole" / saved.manifest.id.folder
    disks = [root / "disk0", root / "disk1"]
    for node, disk in enumerate(disks):
        folder = disk / node_folder(node) / whole.name
        folder.mkdir(parents=True)
        for share in saved.manifest.shard_names():
            if f"-r{node}-" in share:
                shutil.copy(whole / share, folder)
                shutil.copy(whole / index_file(share), folder)
        finalize_local_checkpoint(str(folder), replace(saved.manifest, files=()))
    shutil.rmtree(root / "whole")
    return disks


def test_nodes_have_a_checkpoint_if_they_have_all_of_its_shares(tmp_path: Path) -> None:
    disks = write_parts(tmp_path)
    first, second = (list_local_checkpoints(str(disk)).parts for disk in disks)
    assert [part.checkpoint for part in (*first, *second)] == [ID, ID]
    assert complete_checkpoints((*first, *second)) == {ID}
    assert complete_checkpoints(first) == complete_checkpoints((*second, *second)) == frozenset()
    # A part is sound by itself, and a node without a manifest has none.
    assert verify(str(disks[0] / "node0"), ID) == ()
    (disks[0] / "node0" / ID.folder / MANIFEST).unlink()
    assert (
        list_local_checkpoints(str(disks[0]))
        == ((), ())
        == list_local_checkpoints(str(tmp_path / "nothing"))
    )


def test_a_share_is_read_from_one_node_only() -> None:
    parts = {
        "a": [LocalCheckpoint(ID, "node0/x", ("one", "two"), 3, 5)],
        "b": [
            LocalCheckpoint(ID, "node1/x", ("two", "three"), 3, 5),
            LocalCheckpoint(ID, "node0/x", ("one",), 3, 5),
        ],
    }
    found = sources(parts, ID)
    assert [(each.address, each.shares) for each in found] == [
        ("a", ("one", "two")),
        ("b", ("three",)),
    ]
    assert sources(parts, CheckpointId(1, 1)) == ()


def test_what_is_old_is_removed_from_a_node_and_what_is_kept_stays(tmp_path: Path) -> None:
    for step in (3, 5, 7, 9):
        disks = write_parts(tmp_path, step)
    (disks[0] / "node0" / CheckpointId(3, 2).folder / MANIFEST).unlink()
    remove_local_checkpoints(str(disks[0]), {CheckpointId(5, 2)}, before=ID)
    assert [part.checkpoint.step for part in list_local_checkpoints(str(disks[0])).parts] == [9, 5]
    assert len(list((disks[0] / "node0").iterdir())) == 2


def test_a_folder_that_cannot_be_read_hides_no_other(tmp_path: Path) -> None:
    for step in (7, 9):
        disks = write_parts(tmp_path, step)
    manifest = disks[0] / "node0" / ID.folder / MANIFEST
    manifest.unlink()
    manifest.mkdir()
    (disks[0] / "node1").touch()
    listing = list_local_checkpoints(str(disks[0]))
    assert [part.checkpoint.step for part in listing.parts] == [7]
    assert len(listing.problems) == 1 and str(manifest) in listing.problems[0]


def test_a_disk_that_fails_keeps_its_checkpoints_and_is_reported_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    directory = write_parts(tmp_path)[0]
    disk = NodeDisk(str(directory), TOKEN)
    known = asyncio.run(disk.list())
    assert [part.checkpoint for part in known] == [ID]
    directory.rename(tmp_path / "away")
    directory.touch()
    assert asyncio.run(disk.list()) == known == asyncio.run(disk.list())
    assert not caplog.records[1:] and str(directory) in caplog.text
    # A disk that hangs.
    monkeypatch.setattr(node_disk, "LIST_SECONDS", 0.01)
    monkeypatch.setattr(node_disk, "list_local_checkpoints", lambda _: threading.Event().wait())
    assert asyncio.run(disk.list()) == known == asyncio.run(disk.list())
    assert len(caplog.records) == 2
    assert f"{directory} does not answer within 0.01 s" in caplog.text


def with_servers(disks: list[Path], use: Callable[[list[str]], Result]) -> Result:
    """What `use` makes, in a thread, of the addresses at which the directories are served."""

    async def serve() -> Result:
        with ThreadPoolExecutor() as threads:
            servers = [FileServer(str(disk), threads, TOKEN) for disk in disks]
            addresses = [await server.start("127.0.0.1") for server in servers]
            try:
                return await asyncio.to_thread(use, addresses)
            finally:
                for server in servers:
                    await server.close()

    return asyncio.run(serve())


def test_state_is_read_from_the_nodes_that_have_it(tmp_path: Path) -> None:
    disks = write_parts(tmp_path)
    targets = [
        StateChunk(
            kind,
            spec,
            Box((0,) * len(spec.shape), spec.shape),
            torch.zeros_like(numbered(SHAPE, kind, spec)),
        )
        for kind in StateKind
        for spec in tensor_specs(SHAPE)
        if spec.axis is None
    ]
    assert targets

    def read(addresses: list[str]) -> None:
        parts = {
            a: list_local_checkpoints(str(d)).parts for a, d in zip(addresses, disks, strict=True)
        }
        found = sources(parts, ID)
        checkpoint = served_checkpoint(ID, found, SILENCE_SECONDS, TOKEN)
        read_chunks(checkpoint, targets)
        # What is gone is damage, which names the file.
        for share in (disks[1] / "node1" / ID.folder).glob("*.distcp"):
            share.unlink()
        with pytest.raises(DamagedCheckpoint, match=r"s0-r1-t\d\.distcp is missing"):
            read_chunks(checkpoint, targets)

    with_servers(disks, read)
    for target in targets:
        assert torch.equal(target.values, numbered(SHAPE, target.kind, target.spec)), target.name


def test_nothing_else_is_served_and_nobody_else_is_answered(tmp_path: Path) -> None:
    disks = write_parts(tmp_path)
    (disks[0] / "secret.json").write_text("{}")
    manifest = f"node0/{ID.folder}/{MANIFEST}"

    def read(addresses: list[str]) -> None:
        (address,) = addresses
        with open_served(address, manifest, SILENCE_SECONDS, TOKEN) as file:
            content = (disks[0] / manifest).read_bytes()
            assert file.read() == content
            file.seek(10)
            assert file.read(20) == content[10:30] and file.read(len(content)) == content[30:]
        for path in ("secret.json", "../secret.json", f"node0/{ID.folder}/../../secret.json"):
            with pytest.raises(OSError, match="not a checkpoint file"):
                open_served(address, path, SILENCE_SECONDS, TOKEN)
        # As if the port were that of another job before.
        with pytest.raises(ConnectionError, match="the agent closed the connection"):
            open_served(address, manifest, SILENCE_SECONDS, "cafe")

    with_servers(disks[:1], read)
