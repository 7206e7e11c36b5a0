"""Runs one seed of the campaign, in which an entire job is killed at random times.

After each kill, the newest checkpoint is corrupted, and the job resumes with a random layout, until
it completes. Apart from the speed of the machine, the seed determines everything. The process of a
seed inherits any process that a launcher leaves running, so it can detect leaks.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
import traceback
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

import yaml

from everstep.elastic.checkpoint.folder import folders, list_checkpoints
from everstep.elastic.checkpoint.manifest import INITIAL, MANIFEST, CheckpointId, checkpoint_id
from everstep.elastic.checkpoint.verify import verify
from everstep.elastic.linux.system_calls import adopt_orphans
from everstep.elastic.run_files.tail import Tail
from tests.own_loop.jobs.checks import check_comparison
from tests.support.shared_memory import isolate
from tests.support.forked import descendants, left_over, start
from tests.support.launcher import SMALL_JOB, Run, pause, wait_for
from tests.support.leftovers import leftovers

STEPS, EVERY = 9, 2
JOB = (
    "job=campaign",
    "cluster.nodes=1",
    "model.hidden_size=32",
    "model.num_attention_heads=4",
    "model.ffn_hidden_size=44",
    f"train.steps={STEPS}",
    "train.global_batch_size=4",
    "train.micro_batch_size=2",
    "train.seq_length=16",
    f"checkpoint.every_steps={EVERY}",
    "health.quarantine_seconds=0.01",
    "health.quarantine_max_seconds=0.01",
)
LAYOUTS = ((1, 2, 1), (2, 1, 1), (1, 1, 2), (1, 3, 1), (2, 2, 1), (4, 1, 1), (2, 1, 2), (1, 2, 2))
"""Degree, replicas and stages."""
PHASES = ("forward", "backward", "grad_sync", "vote", "optimizer")
START_LINES, LATER_LINES = 12, (14, 36)
"""Lines of journal and steps.jsonl: those that a job writes while it starts, and all that it has
written when it commits its second step, or is complete."""
LATEST_SECONDS = 0.1
"""How long after one of these lines a job is killed at most."""
PAUSES = [pause(step, seconds=0.3) for step in (3, 6)]
"""Steps that last as long as a save: else few checkpoints are complete before the job is."""


def kill_all(launcher: int, rng: random.Random) -> None:
    """SIGKILL to a launcher and all below it, in any order; returns when they are gone."""
    pids = [launcher, *descendants(launcher)]
    rng.shuffle(pids)
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    with contextlib.suppress(ChildProcessError):
        while True:
            os.waitpid(-1, 0)


@dataclass(frozen=True, slots=True)
class KilledJob:
    """The job of one seed, in `folder`."""

    rng: random.Random
    folder: Path

    @property
    def run_dir(self) -> Path:
        return self.folder / "run"

    @property
    def location(self) -> Path:
        return self.run_dir / "checkpoints"

    def arguments(self, number: int) -> list[str]:
        """The command at a random layout, with a worker that is killed in some step, or without."""
        tensor, replicas, stages = self.rng.choice(LAYOUTS)
        workers = tensor * replicas * stages
        # A fault fires once in all runs of the job, known by its position in the file.
        faults = PAUSES * (number + 1)
        if self.rng.random() < 0.5:
            target = {
                "replica": self.rng.randrange(replicas),
                "stage": self.rng.randrange(stages),
                "slot": self.rng.randrange(tensor),
            }
            step, phase = self.rng.randrange(1, STEPS), self.rng.choice(PHASES)
            kill = {"at_step": step, "phase": phase, "kind": "sigkill", "target": target}
            faults = [*faults, kill | {"heal_at_step": 0}]
        settings = [
            *JOB,
            f"cluster.devices_per_node={workers}",
            f"parallel.tensor={tensor}",
            f"parallel.replicas={replicas}",
            f"parallel.pipeline={stages}",
        ]
        print(
            f"run {number}: TP{tensor} x {replicas}, {stages} stages, {faults[2 * number + 2 :]}",
            flush=True,
        )
        given = [part for each in settings for part in ("--set", each)]
        config = self.folder / "job.yaml"
        config.write_text(yaml.safe_dump(SMALL_JOB))
        injected = self.folder / f"faults{number}.yaml"
        injected.write_text(yaml.safe_dump(faults))
        given += ["--faults", str(injected), "--run-dir", str(self.run_dir)]
        return ["run", str(config), *given]

    def wait_for_instant(self, launcher: int) -> None:
        """Wait until the run has written some more lines, and a little longer; or until it ends."""
        files = [self.run_dir / name for name in ("journal.jsonl", "steps.jsonl")]

        def lines() -> int:
            return sum(each.read_bytes().count(b"\n") for each in files if each.exists())

        # One in five is killed while it starts, which is also when it restores its state.
        starts = self.rng.random() < 0.2
        more = self.rng.randrange(START_LINES) if starts else self.rng.randint(*LATER_LINES)
        wanted = lines() + more
        delay = self.rng.uniform(0, LATEST_SECONDS)
        with contextlib.suppress(AssertionError):
            wait_for(files[0], lambda: lines() >= wanted, launcher)
        time.sleep(delay)

    def damage(self) -> None:
        """Tear, change or remove a file of the newest checkpoint, if the job may need it."""
        last = Tail(self.run_dir / "journal.jsonl").read()[-1:]
        print(f"killed after: {[each['event'] for each in last]}", flush=True)
        found = list_checkpoints(str(self.location))
        if not found or self.is_complete:
            print("no damage: " + ("the job is complete" if found else "no checkpoint"), flush=True)
            return
        # A run that has lost its only sound checkpoint halts instead of starting over.
        if all(verify(str(self.location), each.manifest.id) for each in found[1:]):
            print("no damage: no older checkpoint is sound", flush=True)
            return
        folder = Path(found[0].folder)
        names = [MANIFEST, *(each.name for each in found[0].manifest.files)]
        # An earlier damage may have removed one.
        path = self.rng.choice([folder / name for name in names if (folder / name).exists()])
        content = bytearray(path.read_bytes())
        at = self.rng.randrange(len(content))
        kind = self.rng.choice(("torn", "flipped", "removed"))
        print(f"{path.parent.name}/{path.name}: {kind} at byte {at}", flush=True)
        match kind:
            case "torn":
                path.write_bytes(content[:at])
            case "flipped":
                content[at] ^= 1 << self.rng.randrange(8)
                path.write_bytes(content)
            case _:
                path.unlink()

    @property
    def is_complete(self) -> bool:
        """Whether no step is left to do."""
        return (self.run_dir / "summary.json").exists()

    def newest_sound(self) -> CheckpointId:
        """The checkpoint that the job goes back to, unless a newer one has damage that is harmless
        to it."""
        location = str(self.location)
        return next((each for each in folders(location) if verify(location, each) == ()), INITIAL)


def run_seed(connection: Connection, seed: int, folder: str, calm: str) -> None:
    """Run the job of a seed, and send whether it ended as if left alone."""
    try:
        kill_and_go_on(seed, Path(folder), Path(calm))
    except BaseException:
        traceback.print_exc()
        connection.send(False)
    else:
        connection.send(True)


def kill_and_go_on(seed: int, folder: Path, calm: Path) -> None:
    """Raises AssertionError if the job is not as the `calm` run."""
    adopt_orphans()
    folder.mkdir()
    rng = random.Random(seed)
    job = KilledJob(rng, folder)
    kills = rng.choice((1, 1, 2))
    isolate(shared_memory := folder / "shm")
    for number in range(kills):
        launcher = start(job.arguments(number), folder / f"run{number}.log")
        job.wait_for_instant(launcher)
        kill_all(launcher, rng)
        job.damage()
    sound = INITIAL if job.is_complete else job.newest_sound()
    log = folder / "last.log"
    launcher = start(job.arguments(kills), log)
    _, status = os.waitpid(launcher, 0)
    run = Run(job.run_dir, os.waitstatus_to_exitcode(status), log.read_text(), left_over())
    check(run, calm, sound)
    assert not (leaked := list(shared_memory.iterdir())), leaked


def check(run: Run, calm: Path, sound: CheckpointId) -> None:
    """Assert that the job is complete, went back to `sound` or a newer checkpoint, and that nothing
    is left over."""
    assert run.exit_code == 0, run.output
    assert run.left_over == (), run.left_over
    summary = run.summary
    assert summary["outcome"] == "completed"
    assert [step["step"] for step in run.steps] == list(range(STEPS))
    assert summary["committed_steps"] == STEPS
    check_comparison(run.directory, calm, tolerance=1e-9)
    if sound != INITIAL:
        events = [entry["event"] for entry in run.journal]
        began = len(events) - events[::-1].index("restart")
        restored = run.journal[events.index("restored", began)]["checkpoint"]
        used = checkpoint_id(restored) if restored else INITIAL
        assert used and not used.precedes(sound), f"it went back to {used} and not to {sound}"
    location = str(run.directory / "checkpoints")
    found = list_checkpoints(location)
    assert found and found[0].manifest.step == STEPS - 1
    assert verify(location, found[0].manifest.id) == ()
    assert leftovers(location) == ()
    assert not list(Path(location).rglob("*.partial"))
