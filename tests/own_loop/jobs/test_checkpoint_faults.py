"""Failed saves do not stop training, and corrupted checkpoints are skipped.

What one writer, one file or one controller does is in ``tests/own_loop/gloo/test_saver.py``,
``test_reading_checkpoints.py`` and ``tests/unit``. Here whole jobs meet several troubles each, are
then killed or ended, and go on from the newest checkpoint that is sound, with the reasons in their
journal.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.run_files.tail import Tail
from tests.support.launcher import ONE_PIECE, SMALL_JOB, Launch, Run, launch, pause, wait_for
from tests.support.leftovers import leftovers

Entry = dict[str, Any]

THROTTLED = [pause(step, seconds=0.1) for step in range(200)]
"""Steps that leave the processor to the writers, as those on an accelerator do."""
WRITER = {"component": "writer"}


def command(directory: Path, *overrides: str, faults: Sequence[Entry] = ()) -> list[str]:
    """A job that does not end by itself."""
    config, injected = directory / "job.yaml", directory / "faults.yaml"
    config.write_text(yaml.safe_dump(SMALL_JOB))
    # When the job goes on, those that struck are known by their place.
    injected.write_text(yaml.safe_dump([*faults, *THROTTLED]))
    given = ["run", str(config), "--run-dir", str(directory / "run"), "--faults", str(injected)]
    for override in ("train.steps=100000", *overrides):
        given += ["--set", override]
    return given


def wait_until(started: Launch, run_dir: Path, happened: Callable[[list[Entry]], bool]) -> None:
    """Wait until something is true of the journal's entries."""
    path = run_dir / "journal.jsonl"
    tail, entries = Tail(path), list[Entry]()

    def has_happened() -> bool:
        entries.extend(tail.read())
        return happened(entries)

    wait_for(path, has_happened, started.process.pid)


def of(event: str, entries: Sequence[Entry]) -> list[Entry]:
    """The entries of that name."""
    return [entry for entry in entries if entry["event"] == event]


def struck(fault: int, entries: Sequence[Entry]) -> list[Entry]:
    """The entries behind the one of an injected fault; [] if it did not strike yet."""
    for number, entry in enumerate(entries):
        if entry["event"] == "fault_injected" and entry["fault"] == fault:
            return list(entries[number + 1 :])
    return []


def kill_all(started: Launch) -> None:
    for pid in [started.process.pid, *started.descendants()]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def end(started: Launch, run_dir: Path) -> Run:
    """SIGTERM to the launcher, which saves first."""
    os.kill(started.process.pid, signal.SIGTERM)
    output = started.output.read()
    run = Run(run_dir, started.process.wait(), output, started.left_over())
    assert run.exit_code == 18, output
    assert run.left_over == () and run.summary["outcome"] == "saved"
    return run


def go_on(arguments: Sequence[str], run_dir: Path) -> Run:
    """Run the command again until it has committed a step, and end it."""
    before = len(Tail(run_dir / "journal.jsonl").read())
    with launch(arguments) as started:
        wait_until(started, run_dir, lambda entries: bool(of("resumed", entries[before:])))
        return end(started, run_dir)


@pytest.mark.chaos
def test_a_writer_that_fails_in_any_way_costs_its_save_and_no_step(tmp_path: Path) -> None:
    # One after the other, each in the first save that it can strike.
    faults: list[Entry] = [
        {"at_step": 1, "target": WRITER, "kind": "disk_full"},
        {"at_step": 1, "target": WRITER, "kind": "sigstop"},
        {"at_step": 1, "target": WRITER, "kind": "sigkill", "args": {"during": "sealing"}},
        {"at_step": 1, "target": WRITER, "kind": "disk_slow", "args": {"seconds": 1}},
    ]
    settings = (*ONE_PIECE, "checkpoint={every_steps: 1, timeout_seconds: 3, alarm_after: 2}")
    arguments = command(tmp_path, *settings, faults=faults)
    run_dir = tmp_path / "run"
    with launch(arguments) as started:
        # It is asked to end in the middle of a save, which fails before it has a manifest.
        wait_until(started, run_dir, lambda entries: bool(struck(3, entries)))
        run = end(started, run_dir)
    summary, journal = run.summary, run.journal
    assert summary["failures"] == [] and summary["generations"] == 1
    assert summary["redone_steps"] == summary["lost_steps"] == 0
    reasons = [entry["reason"] for entry in of("checkpoint_given_up", journal)]
    for words in ("No space left on device", "killed by SIGKILL"):
        assert any(words in reason for reason in reasons), reasons
    assert [entry["failures"] for entry in of("checkpoint_alarm", journal)] == [2]
    # Training went on beside the stopped writer, and no save was queued.
    beside = struck(2, journal)
    stopped = of("checkpoint_given_up", beside)[0]
    # The worker and the controller both look at the time.
    assert re.search(
        "has not written its shard after 3 s|was not done after 3 s", stopped["reason"]
    )
    skipped = of("checkpoint_skipped", beside[: beside.index(stopped)])
    assert skipped and all(entry["step"] > stopped["step"] for entry in skipped)

    location = str(run_dir / "checkpoints")
    newest = list_checkpoints(location)[0].manifest.id
    assert newest.step == summary["committed_steps"] - 1
    again = go_on(arguments, run_dir)
    assert [restore["step"] for restore in again.summary["restores"]] == [newest.step]
    assert again.summary["lost_steps"] == 0
    assert leftovers(location) == ()


DAMAGES: dict[str, Callable[[Path], None]] = {
    "s0-r0-t0.distcp is missing": lambda folder: (folder / "s0-r0-t0.distcp").unlink(),
    "s0-r0-t0.distcp: chunk master.": lambda folder: flip_a_bit(folder / "s0-r0-t0.distcp"),
    "the file was truncated": lambda folder: tear(folder / "s0-r0-t0.distcp"),
    "s0-r0-t0.json has checksum": lambda folder: flip_a_bit(folder / "s0-r0-t0.json"),
    "manifest.json: ": lambda folder: tear(folder / "manifest.json"),
}
"""What the journal says of each."""


def tear(file: Path) -> None:
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 8])


def flip_a_bit(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[len(content) // 8] ^= 1
    file.write_bytes(content)


@pytest.mark.chaos
def test_the_newest_sound_checkpoint_serves_whatever_file_of_newer_ones_is_damaged(
    tmp_path: Path,
) -> None:
    run_dir = tmp_path / "run"
    kept = len(DAMAGES) + 1
    arguments = command(tmp_path, *ONE_PIECE, f"checkpoint={{every_steps: 1, keep: {kept}}}")
    with launch(arguments) as started:
        wait_until(started, run_dir, lambda entries: len(of("checkpoint", entries)) >= kept)
        kill_all(started)
    before = Run(run_dir, 0, "", ()).steps
    found = list_checkpoints(str(run_dir / "checkpoints"))
    for checkpoint, damage in zip(found, DAMAGES.values(), strict=False):
        damage(Path(checkpoint.folder))
    sound = found[len(DAMAGES)].manifest.id

    run = go_on(arguments, run_dir)
    reasons = {entry["step"]: entry["reason"] for entry in of("checkpoint_refused", run.journal)}
    assert len(reasons) == len(DAMAGES)
    for checkpoint, words in zip(found, DAMAGES, strict=False):
        assert words in reasons[checkpoint.manifest.step]
    assert [restore["step"] for restore in run.summary["restores"]] == [sound.step]
    # The steps behind it are taken again, with the same losses.
    losses = {step["step"]: step["loss"] for step in run.steps}
    assert all(losses.get(step["step"], step["loss"]) == step["loss"] for step in before)
    assert sound.step + 1 in losses and len(losses) == len(run.steps) == max(losses) + 1


@pytest.mark.chaos
def test_two_workers_lost_in_a_save_cost_it_and_it_is_saved_again_at_once(tmp_path: Path) -> None:
    every = 20
    kills: list[Entry] = [
        {"at_step": every - 1, "target": {"replica": replica, "slot": 0}, "kind": "sigkill"}
        | {"phase": "checkpoint", "heal_at_step": 0}
        for replica in (1, 2)
    ]
    settings = (
        "cluster.nodes=1",
        "cluster.devices_per_node=3",
        "parallel.tensor=1",
        "parallel.replicas=3",
        "train.global_batch_size=12",
        f"checkpoint.every_steps={every}",
    )
    arguments = command(tmp_path, *settings, faults=kills)
    run_dir = tmp_path / "run"

    with launch(arguments) as started:
        wait_until(started, run_dir, lambda entries: bool(of("checkpoint", entries)))
        kill_all(started)
    journal = Run(run_dir, 0, "", ()).journal
    assert struck(1, journal) and struck(2, journal)
    interrupted = of("checkpoint_given_up", journal)
    assert interrupted[0]["step"] == every - 1
    assert all("began before it was complete" in entry["reason"] for entry in interrupted)
    newest = list_checkpoints(str(run_dir / "checkpoints"))[0].manifest.id
    assert every <= newest.step < 2 * every - 1
    run = go_on(arguments, run_dir)
    assert [restore["step"] for restore in run.summary["restores"]] == [newest.step]


@contextlib.contextmanager
def mounted(folder: Path, *arguments: str) -> Iterator[None]:
    subprocess.run(["mount", *arguments, folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="Only root may mount.")
@pytest.mark.chaos
def test_a_disk_that_is_full_and_then_read_only_costs_saves_until_it_is_well(
    tmp_path: Path,
) -> None:
    location, run_dir = tmp_path / "disk", tmp_path / "run"
    arguments = command(
        tmp_path, *ONE_PIECE, f"checkpoint={{every_steps: 1, keep: 1, location: {location}}}"
    )

    def fails_for(words: str) -> Callable[[list[Entry]], bool]:
        return lambda entries: any(
            words in entry["reason"] for entry in of("checkpoint_given_up", entries)
        )

    location.mkdir()
    # There is room for one checkpoint, and not for two.
    with mounted(location, "-t", "tmpfs", "-o", "size=4m", "none"):
        with launch(arguments) as started:
            wait_until(started, run_dir, fails_for("No space left on device"))
            (kept,) = list_checkpoints(str(location))
            # The disk itself cannot be remounted read-only while the job holds its lock file open.
            with mounted(location, "-o", "bind,ro", str(location)):
                wait_until(started, run_dir, fails_for("Read-only file system"))
            subprocess.run(["mount", "-o", "remount,size=100m", location], check=True)
            wait_until(started, run_dir, lambda entries: len(of("checkpoint", entries)) > 2)
            kill_all(started)
        newest = list_checkpoints(str(location))[0].manifest.id
        assert newest.step > kept.manifest.step
        run = go_on(arguments, run_dir)
        assert [restore["step"] for restore in run.summary["restores"]] == [newest.step]
        assert run.summary["failures"] == []
