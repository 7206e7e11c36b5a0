"""Real writers save checkpoint shards while the writers or the storage fail."""

from __future__ import annotations

import os
import queue
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from builders import DEMO, shape_of
from harness import Cluster, Rank
from saved import numbered, slots

from benchmarks.lib.layouts import vacate
from benchmarks.lib.shapes import ModelShape, atom_counts, tensor_specs
from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.checkpoint.manifest import CheckpointId, StateKind, Tier, shard_file
from everstep.elastic.checkpoint.verify import verify
from everstep.elastic.protocol.messages import (
    Finalize,
    Finalized,
    SaveFailed,
    SaveReport,
    ShardWritten,
)
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.config.file import load
from everstep.trainer.own_loop.checkpoint.saved_job import SavedJob, SlotState
from everstep.trainer.own_loop.checkpoint.saver import Saver
from everstep.trainer.own_loop.checkpoint.staging import new_memory
from everstep.trainer.own_loop.checkpoint.writer import Writer
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.step.weights_digest import WeightsDigest
from everstep.trainer.own_loop.weights.chunk_file import held_chunks, read_chunks

pytestmark = pytest.mark.chaos

MEMBER = Member(DeviceId(0, 0), 1)
SMALL = ("model.num_layers=2", "model.hidden_size=32", "model.ffn_hidden_size=44")
FIRST, SECOND = CheckpointId(3, 2), CheckpointId(7, 2)


def small_job(
    location: Path, timeout_seconds: float = 600.0, disk: Path | None = None
) -> tuple[SavedJob, ModelShape]:
    settings = [f"checkpoint.location={location}", f"checkpoint.timeout_seconds={timeout_seconds}"]
    if disk is not None:
        settings.append(f"checkpoint.local.directory={disk}")
    config = load(DEMO, [*SMALL, *settings])
    return SavedJob(config, "10 bytes, cafe"), shape_of(config)


class Slot:
    """One slot with its saver, and the reports of that."""

    def __init__(
        self, job: SavedJob, writer: Writer, layout: ParallelLayout, ref: SlotRef, state: ShardState
    ) -> None:
        self.ref = ref
        self.state = state
        self.reports: queue.SimpleQueue[SaveReport] = queue.SimpleQueue()
        self.saver = Saver(job, writer, MEMBER, self.reports.put)
        self.layout = layout
        self.prepare()

    def prepare(self) -> None:
        place = Coordinate(self.ref.replica, 0, self.ref.slot)
        self.saver.prepare(
            self.layout, place, [SlotState(self.state.shards, self.state.persistent)]
        )

    def set(self, shape: ModelShape, step: int) -> None:
        """The state behind `step`: each element of each tensor has a value of its own."""
        for kind, flat in zip(StateKind, self.state.persistent, strict=True):
            for placement in self.state.shards.placements:
                whole = numbered(shape, kind, placement.spec) + step
                part = self.state.local_part(placement.spec, whole)
                self.state.shards.tensor(flat, placement).copy_(part)

    def save(self, checkpoint: CheckpointId, *tiers: Tier) -> None:
        """Save, and let the next update spoil the state as soon as it may."""
        self.saver.save(checkpoint, frozenset(tiers or {Tier.SHARED}))
        self.saver.wait_for_copy()
        for flat in self.state.persistent:
            flat.fill_(torch.nan)


def lone_slot(
    location: Path, timeout_seconds: float = 600.0, disk: Path | None = None
) -> tuple[Slot, int, ModelShape]:
    """The only slot of a job, with the process id of its writer."""
    job, shape = small_job(location, timeout_seconds, disk)
    layout = full_layout(atom_counts(shape), 1, 1)
    ((_, ref, state, _),) = slots(shape, layout, 1, 1)
    writer = Writer(new_memory(), start_seconds=60.0)
    assert writer.pid is not None
    slot = Slot(job, writer, layout, ref, state)
    slot.set(shape, 3)
    return slot, writer.pid, shape


def test_each_save_has_the_state_of_its_own_step(cluster: Cluster, tmp_path: Path) -> None:
    (digests,) = cluster.run(save_twice, 1, tmp_path)
    _, shape = small_job(tmp_path)
    found = list_checkpoints(str(tmp_path))
    assert [each.manifest.id for each in found] == [SECOND, FIRST]
    whole = full_layout(atom_counts(shape), 1, 1).replicas[0]
    for checkpoint, digest in zip(found, reversed(digests), strict=True):
        assert verify(str(tmp_path), checkpoint.manifest.id) == ()
        state = ShardState(tensor_specs(shape), whole, 0, torch.float64, torch.device("cpu"))
        targets = held_chunks(state.shards, state.persistent)
        read_chunks(checkpoint, targets)
        for target in targets:
            saved = numbered(shape, target.kind, target.spec) + checkpoint.manifest.step
            assert torch.equal(target.values, saved), target.name
        assert sum(WeightsDigest(state).parts()) % 2**64 == digest
        assert checkpoint.manifest.weights_digest == f"{digest:016x}"


def save_twice(rank: Rank, location: Path) -> list[int]:
    """Three slots of an uneven layout save two steps; returns the digests of their weights."""
    job, shape = small_job(location)
    layout = vacate(full_layout(atom_counts(shape), 2, 2), SlotRef(1, 0))
    writers = [Writer(new_memory(), 60.0) for _ in layout.slots()]
    states = [(ref, state) for _, ref, state, _ in slots(shape, layout, 1, 1)]
    made = [Slot(job, w, layout, *each) for w, each in zip(writers, states, strict=True)]
    digests = []
    for checkpoint in (FIRST, SECOND):
        for slot in made:
            slot.set(shape, checkpoint.step)
            slot.save(checkpoint)
        reports = [slot.reports.get() for slot in made]
        assert all(isinstance(each, ShardWritten) for each in reports), reports
        assert not any(slot.saver.is_busy for slot in made)
        digests.append(sum(each.weights_digest for each in reports) % 2**64)  # type: ignore[union-attr]
        made[0].saver.finalize(layout, Finalize(checkpoint, digests[-1]))
        assert isinstance(made[0].reports.get(), Finalized)
    return digests


def check_next_save(slot: Slot, shape: ModelShape, location: Path) -> None:
    """The next save is written, whoever writes it."""
    slot.set(shape, 7)
    slot.save(SECOND)
    report = slot.reports.get()
    assert isinstance(report, ShardWritten) and report.checkpoint == SECOND, report
    assert (location / SECOND.folder / shard_file(0, slot.ref)).exists()


def test_a_killed_writer_fails_one_save_and_is_replaced(cluster: Cluster, tmp_path: Path) -> None:
    assert "killed by SIGKILL" in cluster.run(save_with_a_killed_writer, 1, tmp_path)[0]


def save_with_a_killed_writer(rank: Rank, location: Path) -> str:
    slot, writer, shape = lone_slot(location)
    os.kill(writer, signal.SIGSTOP)
    slot.save(FIRST)
    assert slot.saver.is_busy
    os.kill(writer, signal.SIGKILL)
    report = slot.reports.get()
    assert isinstance(report, SaveFailed) and report.checkpoint == FIRST, report
    check_next_save(slot, shape, location)
    return report.reason


def test_a_stopped_writer_is_killed_in_time(cluster: Cluster, tmp_path: Path) -> None:
    assert "not done after 0.5 s" in cluster.run(save_with_a_stopped_writer, 1, tmp_path)[0]


def save_with_a_stopped_writer(rank: Rank, location: Path) -> str:
    slot, writer, shape = lone_slot(location, timeout_seconds=0.5)
    os.kill(writer, signal.SIGSTOP)
    slot.save(FIRST)
    report = slot.reports.get()
    assert isinstance(report, SaveFailed), report
    check_next_save(slot, shape, location)
    return report.reason


def test_a_save_that_is_dropped_leaves_nothing_and_is_not_reported(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.run(drop_a_save, 1, tmp_path)


def drop_a_save(rank: Rank, location: Path) -> None:
    slot, writer, shape = lone_slot(location)
    os.kill(writer, signal.SIGSTOP)
    slot.save(FIRST)
    slot.saver.drop()
    os.kill(writer, signal.SIGCONT)
    slot.prepare()
    check_next_save(slot, shape, location)
    assert not list(location.glob(f"{FIRST.folder}/*"))


@pytest.mark.parametrize("is_second", [False, True])
def test_a_writer_is_in_its_workers_group_and_has_none_of_its_connections(
    is_second: bool, cluster: Cluster, tmp_path: Path
) -> None:
    ((kinds, group, worker),) = cluster.run(describe_writer, 1, tmp_path, is_second)
    assert kinds == ["memfd", "socket"] and group == worker


def describe_writer(rank: Rank, location: Path, is_second: bool) -> tuple[list[str], int, int]:
    """What a writer has open beside the standard files, its process group, and its worker's."""
    # As communicators open theirs.
    connection = socket.socket()
    connection.set_inheritable(True)
    slot, writer, shape = lone_slot(location)
    if is_second:
        os.kill(writer, signal.SIGSTOP)
        slot.save(FIRST)
        os.kill(writer, signal.SIGKILL)
        slot.reports.get()
    check_next_save(slot, shape, location)
    writer = slot.saver._writer.pid or 0
    opened = [each for each in Path(f"/proc/{writer}/fd").iterdir() if int(each.name) > 2]
    links = [str(each.readlink()) for each in opened]
    kinds = sorted("memfd" if "memfd:" in each else each.partition(":")[0] for each in links)
    return kinds, os.getpgid(writer), os.getpid()


def test_a_share_is_written_to_the_disk_and_copied_from_there_where_that_is_due(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.run(save_in_two_tiers, 1, tmp_path)
    disk, location = tmp_path / "disk" / "node0", tmp_path / "location"
    assert [each.manifest.id for each in list_checkpoints(str(disk))] == [SECOND, FIRST]
    assert [each.manifest.id for each in list_checkpoints(str(location))] == [SECOND]
    assert verify(str(disk), FIRST) == verify(str(disk), SECOND) == ()
    assert verify(str(location), SECOND) == ()
    share = f"{SECOND.folder}/{shard_file(0, SlotRef(0, 0))}"
    assert (disk / share).read_bytes() == (location / share).read_bytes()


def save_in_two_tiers(rank: Rank, directory: Path) -> None:
    slot, _, shape = lone_slot(directory / "location", disk=directory / "disk")
    for checkpoint, due in ((FIRST, Tier.LOCAL), (SECOND, Tier.SHARED)):
        slot.set(shape, checkpoint.step)
        slot.save(checkpoint, due)
        tiers = {Tier.LOCAL, due}
        written, finalized = set(), set()
        while finalized < tiers:
            # One tier may be sealed before the other is written.
            report = slot.reports.get()
            if isinstance(report, ShardWritten):
                written.add(report.tier)
                slot.saver.finalize(
                    slot.layout, Finalize(checkpoint, report.weights_digest, report.tier)
                )
            else:
                assert isinstance(report, Finalized) and report.tier in written, report
                finalized.add(report.tier)
        assert written == tiers


def test_what_is_on_the_disk_is_finalized_while_the_location_hangs(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.run(finalize_beside_a_location_that_hangs, 1, tmp_path)
    assert verify(str(tmp_path / "disk" / "node0"), FIRST) == ()
    assert list_checkpoints(str(tmp_path / "location")) == ()


def finalize_beside_a_location_that_hangs(rank: Rank, directory: Path) -> None:
    slot, _, _ = lone_slot(directory / "location", disk=directory / "disk")
    share = directory / "location" / FIRST.folder / shard_file(0, slot.ref)
    share.parent.mkdir(parents=True)
    # Whoever opens it to write waits for a reader.
    os.mkfifo(f"{share}.partial")
    slot.save(FIRST, *Tier)
    written = slot.reports.get()
    assert isinstance(written, ShardWritten) and written.tier is Tier.LOCAL, written
    slot.saver.finalize(slot.layout, Finalize(FIRST, written.weights_digest, Tier.LOCAL))
    finalized = slot.reports.get()
    assert isinstance(finalized, Finalized) and finalized.tier is Tier.LOCAL, finalized
    assert slot.saver.is_busy


def test_a_disk_that_takes_nothing_does_not_keep_the_location_from_it(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "disk").touch()
    (reason,) = cluster.run(save_beside_a_broken_disk, 1, tmp_path)
    assert "disk" in reason


def save_beside_a_broken_disk(rank: Rank, directory: Path) -> str:
    slot, _, _ = lone_slot(directory / "location", disk=directory / "disk")
    slot.save(FIRST, *Tier)
    failed, written = slot.reports.get(), slot.reports.get()
    assert isinstance(failed, SaveFailed) and failed.tier is Tier.LOCAL, failed
    assert isinstance(written, ShardWritten) and written.tier is Tier.SHARED, written
    return failed.reason


def test_what_the_disk_damages_at_once_is_written_to_the_location_from_memory(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.run(save_beside_a_disk_that_damages, 1, tmp_path)
    assert verify(str(tmp_path / "location"), FIRST) == ()


def save_beside_a_disk_that_damages(rank: Rank, directory: Path) -> None:
    slot, _, _ = lone_slot(directory / "location", disk=directory / "disk")
    report_on = slot.saver._report

    def damage_and_report(report: SaveReport) -> None:
        if report.tier is Tier.LOCAL:
            (share,) = (directory / "disk").rglob("*.distcp")
            share.write_bytes(bytes(share.stat().st_size))
        report_on(report)

    slot.saver._report = damage_and_report
    slot.save(FIRST, *Tier)
    slot.reports.get()
    written = slot.reports.get()
    assert isinstance(written, ShardWritten) and written.tier is Tier.SHARED, written
    slot.saver.finalize(slot.layout, Finalize(FIRST, written.weights_digest, Tier.SHARED))
    assert isinstance(slot.reports.get(), Finalized)


def failure(rank: Rank, location: Path) -> str:
    """Why a save cannot be written."""
    slot, _, _ = lone_slot(location)
    slot.save(FIRST)
    report = slot.reports.get()
    assert isinstance(report, SaveFailed), report
    return report.reason


def test_a_location_that_cannot_be_written_is_named(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (reason,) = cluster.run(failure, 1, tmp_path / "file")
    assert reason == f"{tmp_path / 'file'}: File exists"


@contextmanager
def small_disk(folder: Path) -> Iterator[None]:
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=64k", "none", str(folder)],
        capture_output=True,
        check=False,
    )
    if mounted.returncode:
        pytest.skip(f"only root may mount: {mounted.stderr.decode()}")
    try:
        yield
    finally:
        subprocess.run(["umount", str(folder)], check=True)


def test_a_full_disk_is_reported_and_nothing_stays_on_it(cluster: Cluster, tmp_path: Path) -> None:
    with small_disk(tmp_path):
        (reason,) = cluster.run(failure, 1, tmp_path)
        assert "No space left on device" in reason and str(tmp_path) in reason
        assert not list(tmp_path.glob(f"{FIRST.folder}/*"))
