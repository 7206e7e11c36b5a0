"""Checks what a recovery in place assumes about NCCL, which no emulator can confirm.

These jobs run with NCCL's default algorithms, and so with NVLS where the machine has it. Since
everstep falls back to new processes, a job that finishes proves little, and the journal decides.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from importlib.util import find_spec
from typing import Any, NamedTuple

import torch

from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.recovery import RanksKeptEntry, RecoveryCheckedEntry
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind
from everstep.elastic.run_files.lines import read_journal
from everstep.trainer.features.in_place.communicators import hierarchical
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.tools.selftest.gpu_check import launchers, remedies
from everstep.trainer.tools.selftest.gpu_check.records import Records
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, needs, promise
from everstep.trainer.worker.standby_context import KEPT_CONTEXT
from everstep.trainer.worker.standby_keeper import LATE_EXIT

STEPS_APART = 12
MAX_GROWTH_MIB = 32
"""Less than the buffers of one communicator."""
SHORT_WAITS = (
    launchers.NO_BURN_IN,
    "health.quarantine_seconds=0.1",
    "health.heartbeat_timeout_seconds=20",
)
DEEP = "--num-layers 24 --swiglu"
"""A forward and a backward pass have more kernels than CUDA can queue, and some are Inductor's."""
NO_DROPOUT = "--hidden-dropout 0 --attention-dropout 0"


class _Job(NamedTuple):
    records: Records
    recoveries: list[RanksKeptEntry]
    checks: list[RecoveryCheckedEntry]
    saved_iterations: set[int]
    logs: str


def repeated_aborts(session: Session) -> Iterator[Row]:
    """Kill rank 0 in each phase of a step, and freeze it once, while its peers wait in NCCL."""
    faults = [{"phase": phase, "heal_at_step": 0} for phase in ("optimizer", "forward", "backward")]
    faults.append({"phase": "backward", "kind": "sigstop", "heal_at_step": 0})
    job = _train(session, "aborts", 4, faults, "parallel.min_replicas=2", awaits_standby=True)
    yield from _survival(session, job, [3] * len(faults))
    yield promise(
        "a killed rank's standby takes over with its CUDA context",
        KEPT_CONTEXT in job.logs,
        f"{job.logs.count(KEPT_CONTEXT)} times",
    )
    late = job.logs.count(LATE_EXIT)
    yield promise("a standby that gives way frees its context in time", not late, f"{late} late")
    yield _kept_communicators("communicators work after others were aborted", job)


def freed_memory(session: Session) -> Iterator[Row]:
    """Kill rank 0 four times, and count what is in use on the last rank's GPU after each."""
    if session.shares_gpus:
        yield needs("two GPUs, to count the memory of one", remedies.MORE_GPUS)
        return
    faults = [{"phase": "backward", "heal_at_step": 0}] * 4
    job = _train(session, "freed", session.gpus, faults, "parallel.min_replicas=2")
    _, *used = job.records.used_bytes(session.gpus - 1)
    growth = (used[-1] - max(used[:2])) / 2**20
    yield promise("aborts return their GPU memory, growth in MiB", growth < MAX_GROWTH_MIB, growth)


def deep_model(session: Session) -> Iterator[Row]:
    """Kill one of two ranks before it sends its weights, so that the other's queue fills up."""
    faults = [{"phase": phase, "heal_at_step": 0} for phase in ("forward", "backward")]
    job = _train(session, "deep", 2, faults, "parallel.min_replicas=2", more_flags=DEEP)
    yield from _survival(session, job, [1, 1])


def blocked_launch(session: Session) -> Iterator[Row]:
    """Kill one of two ranks, while the other is blocked in a launch and holds the GIL."""
    if not torch.version.cuda or session.machine.nccl < (2, 28):
        yield needs("NCCL 2.28", remedies.REVOKE)
        return
    flags = f"--kill-in {STEPS_APART} --failure kill-blocking --train-iters {STEPS_APART + 5}"
    job = _train(session, "blocked", 2, [], "parallel.min_replicas=2", more_flags=flags)
    yield from _survival(session, job, [1])


def other_rank_numbers(session: Session) -> Iterator[Row]:
    """Drop the first of two TP2 replicas, so that ranks 2 and 3 become ranks 0 and 1."""
    job = _train(
        session, "renumbered", 4, [{"phase": "optimizer"}], "megatron.damaged_replicas=drop"
    )
    yield from _survival(session, job, [2])
    yield _kept_communicators("a used communicator serves a group of other ranks", job)


def fewer_connections(session: Session) -> Iterator[Row]:
    """Drop one of three TP2 replicas. The others share communicators, and have no job-wide one."""
    dropping = "megatron.damaged_replicas=drop"
    job = _train(session, "connections", 6, [{"phase": "optimizer"}], dropping, replicas=3)
    yield from _survival(session, job, [4])
    new = sum(it.communicators - it.kept_communicators for it in job.recoveries)
    expected = 2 if hierarchical.IS_POSSIBLE else 3
    yield promise("only the groups across replicas connect again", new == expected, new)


def warm_spare(session: Session, warm_up: str = "model") -> Iterator[Row]:
    """Replace one of two ranks by a spare that has run a step alone, as `warm_up` says."""
    # The ranks wait for the warm-up, which must not count as a hang.
    patient = f"health.progress_floor_seconds={session.limit_seconds}"
    settings = patient, f"megatron.warm_up={warm_up}"
    name = "spare" if warm_up == "model" else f"spare-{warm_up}"
    job = _train(session, name, 2, [{"phase": "optimizer"}], *settings, spares=1)
    yield from _survival(session, job, [1])
    yield promise("the spare joins warm", any(it.warm_spares for it in job.recoveries))


def spare_warmed_by_script(session: Session) -> Iterator[Row]:
    """Do the same with a spare that has run the script."""
    return warm_spare(session, "script")


def rejoin(session: Session) -> Iterator[Row]:
    """Train on one of two GPUs while the other gets a new process, which warms up and returns."""
    # This job starts too quickly to shrink by choice, so its GPU stays away for two iterations.
    fault = {"phase": "optimizer", "at_step": 3, "heal_at_step": 5}
    patient = f"health.progress_floor_seconds={session.limit_seconds}"
    job = _train(session, "rejoin", 2, [fault], patient, rejoins=True)
    origins = [(it.kept_ranks, it.warm_spares) for it in job.recoveries]
    yield promise("a new process warms up on a killed rank's GPU", origins == [(1, 0), (1, 1)])
    pauses = [sum(it.seconds.values()) for it in job.recoveries]
    yield session.timed("pauses to drop a replica and take it back, s", sum(pauses))


def asynchronous_saves(session: Session) -> Iterator[Row]:
    """Save before and after the loss of GPU 0, with savers that read their ranks' GPU memory."""
    if find_spec("nvidia_resiliency_ext") is None:
        yield needs("nvidia-resiliency-ext", remedies.NVRX)
        return
    saving = "--save-interval 5 --async-save --use-persistent-ckpt-worker"
    if session.machine.is_emulated:
        # Emulated GPUs cannot share their memory with another process.
        saving += " --async-ckpt-use-cpu-shm"
    job = _train(session, "saves", 2, [{"phase": "optimizer"}], saving=saving)
    yield from _survival(session, job, [1])
    saved = ", ".join(map(str, sorted(job.saved_iterations)))
    yield promise("a renumbered rank saves", {15, 17} <= job.saved_iterations, saved)


def _survival(session: Session, job: _Job, survivors: list[int]) -> Iterator[Row]:
    """Check that each recovery kept as many processes as `survivors` says, and trains as before."""
    kept = [it.kept_ranks for it in job.recoveries]
    reasons = dict.fromkeys(why for it in job.recoveries for why in it.reasons if kept != survivors)
    found = "; ".join([f"{sum(kept)} of {sum(survivors)}", *reasons])
    yield promise("healthy ranks keep their processes", kept == survivors, found)
    outcome = job.checks[-1].outcome if job.checks else "not checked"
    has_passed = outcome in (CheckOutcome.VERIFIED, CheckOutcome.CLOSE)
    yield promise("a repeated step has its old result", has_passed, outcome)
    if stages := [it.seconds for it in job.recoveries]:
        yield session.timed(
            "longest time to abort and leave, s", max(it.get("leave", 0.0) for it in stages)
        )
        yield session.timed("longest recovery, s", max(sum(it.values()) for it in stages))


def _kept_communicators(what: str, job: _Job) -> Row:
    kept = sum(it.kept_communicators for it in job.recoveries)
    return promise(
        what, kept > 0, f"kept {kept} of {sum(it.communicators for it in job.recoveries)}"
    )


def _train(
    session: Session,
    name: str,
    ranks: int,
    faults: Sequence[dict[str, Any]],
    *settings: str,
    replicas: int = 2,
    spares: int = 0,
    more_flags: str = "",
    saving: str = "",
    rejoins: bool = False,
    awaits_standby: bool = False,
) -> _Job:
    """Train some `replicas`, while `faults` hit rank 0 one after the other.

    A job that `rejoins` has far to go when it exits, or it would not wait for a warm-up.
    """
    folder = session.folder / f"in-place-{name}"
    schedule = [
        {"at_step": number * STEPS_APART, "kind": "sigkill", "target": {"replica": 0, "slot": 0}}
        | fault
        for number, fault in enumerate(faults, 1)
    ]
    (file := folder.with_suffix(".yaml")).write_text(json.dumps(schedule))
    plain = launchers.everstep(settings=[*settings, *SHORT_WAITS], spares=spares)
    options = [f"--faults={file}"] if faults else []
    launcher = replace(plain, arguments=lambda it: (*plain.arguments(it), *options))
    last = len(faults) * STEPS_APART + 5
    awaits_warm_up = shlex.join(["--await-spare", f"{folder}/run/journal.jsonl"])
    flags = [
        launchers.model_for(session),
        f"{NO_DROPOUT} --tensor-model-parallel-size {ranks // replicas}",
        f"--train-iters 100000 --exit-interval {2 * last}" if rejoins else f"--train-iters {last}",
        awaits_warm_up if spares or rejoins else "",
        "--await-standby" if awaits_standby else "",
        more_flags,
    ]
    if saving:
        flags += [saving, shlex.join(["--save", f"{folder}/checkpoints"])]
    code = ExitCode.INTERRUPTED if rejoins else 0
    records = launchers.run(
        launcher, folder, ranks, *flags, limit_seconds=session.limit_for(2), expected_code=code
    )
    journal = [*read_journal(folder / "run")]
    checks = (it for it in journal if isinstance(it, RecoveryCheckedEntry))
    return _Job(
        records,
        [it for it in journal if isinstance(it, RanksKeptEntry)],
        [it for it in checks if it.kind == RecoveryKind.IN_PLACE],
        {it.step + 1 for it in journal if isinstance(it, CheckpointEntry)},
        "".join(log.read_text(errors="replace") for log in (folder / "run/logs").glob("node*.log")),
    )
