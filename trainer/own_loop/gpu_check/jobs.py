"""Checks that run whole jobs: a single worker, and jobs that lose a worker in each phase."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

from everstep.elastic.run_files.speed import speed_of
from everstep.trainer.config.file import load
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.own_loop.demo import TOLERANCE
from everstep.trainer.own_loop.gpu_check import aborts, watched
from everstep.trainer.own_loop.model.job_shape import element_bytes
from everstep.trainer.own_loop.planning.forecast import Forecast, forecast
from everstep.trainer.selftest.commands import DEMO_CONFIG, EverstepRun, RunError, run_everstep
from everstep.trainer.selftest.gpu_check import remedies
from everstep.trainer.selftest.gpu_check.session import (
    Row,
    Session,
    is_emulated,
    measured,
    needs,
    promise,
)
from everstep.trainer.views.compare import compare_runs

MEGABYTE = 1e6
WORKSPACE_BYTES = 200 * MEGABYTE
"""Memory that a worker may use in addition to its state, for Adam's and cuBLAS's workspaces."""
PHASES = ("forward", "backward", "grad_sync", "vote", "optimizer")
TIMED = slice(3, 12)
"""The steps that are timed: after the warm-up, and before the first save."""
SHARING_NCCL = (2, 30)

SMALL = (
    "model.num_layers=2",
    "model.hidden_size=64",
    "model.ffn_hidden_size=170",
    "train.seq_length=16",
)
LARGE = (
    *("model.num_layers=8", "model.hidden_size=1024", "model.ffn_hidden_size=2816"),
    *("model.vocab_size=32000", "train.seq_length=1024", "train.global_batch_size=32"),
)
"""Settings of a model with 160 million parameters, which fits into 8 GB."""
PATIENT = (
    "health.progress_floor_seconds=120",
    "health.heartbeat_timeout_seconds=60",
    "health.quarantine_seconds=0.01",
    "health.quarantine_max_seconds=0.01",
)
"""Long timeouts, for workers that wait for a lost worker or for the profiler."""
NO_BURN_IN = "health.burn_in='off'"
KILLED = (*SMALL, NO_BURN_IN, f"train.steps={watched.ROUND * len(PHASES) + 2}")
"""Settings of the jobs that lose workers. Burn-in would test each returning GPU for a minute."""


def grid(tensor: int, replicas: int) -> tuple[str, ...]:
    """Return the settings of a job on one node."""
    sizes = f"parallel.tensor={tensor}", f"parallel.replicas={replicas}"
    return ("cluster.nodes=1", f"cluster.devices_per_node={tensor * replicas}", *sizes)


def alone(session: Session) -> Iterator[Row]:
    """Run a job of one worker over NCCL, in bfloat16 and with all numerical checks."""
    length = "train.steps=20", "checkpoint.every_steps=13", "train.learning_rate=0.0001"
    sizes = SMALL if is_emulated() else LARGE
    settings = (*grid(1, 1), *sizes, *length, "train.dtype=bfloat16")
    config = load(DEMO_CONFIG, settings)
    run = _run(session, "alone", settings)
    losses = [step["loss"] for step in run.steps]
    yield promise("the loss decreases, last loss", losses[-1] < losses[0], losses[-1])
    stalls = [entry["stall_seconds"] for entry in run.journal if entry["event"] == "checkpoint"]
    yield promise(
        "a checkpoint is saved, stall in ms", bool(stalls), 1e3 * stalls[0] if stalls else ""
    )

    seen = json.loads((session.folder / "alone" / "logs" / watched.SEEN).read_text())
    plan = forecast(job_shape(config), cluster_devices(config), ())
    assert isinstance(plan, Forecast)
    planned = plan.memory(element_bytes(config))[0]
    yield measured("memory estimated by everstep plan, MB", planned / MEGABYTE)
    fits = planned <= seen["held"] <= planned + WORKSPACE_BYTES
    yield promise("memory between steps matches the estimate, MB", fits, seen["held"] / MEGABYTE)
    yield measured("peak memory, MB", seen["peak"] / MEGABYTE)
    # The next step's line includes the peak of the profiled step, and later steps add little.
    shown = run.steps[watched.PROFILED + 1]["peak_memory_bytes"]
    is_torchs = seen["peak"] <= shown <= 1.01 * seen["peak"]
    yield promise("peak memory in steps.jsonl matches torch's, MB", is_torchs, shown / MEGABYTE)
    gpu, speed = session.machine.cards[0], speed_of(run.steps[TIMED])
    yield measured("TFLOP/s", speed.tflops_per_gpu or 0.0)
    if speed.mfu is None:
        yield needs(f"the peak FLOP/s of {gpu!r} to compute MFU", remedies.PEAK_FLOPS)
    else:
        yield promise(f"MFU of {gpu}, %", 0 < speed.mfu < 1, 100 * speed.mfu)
    if seen["idle"] is None:
        yield needs("a profiler that can trace the GPU", remedies.PROFILER)
    else:
        yield measured("GPU idle time while waiting for the host, %", 100 * seen["idle"])

    yield measured("step time, ms", 1e3 * _step_seconds([step["at"] for step in run.steps]))


def sharing_over_gloo(session: Session) -> Iterator[Row]:
    """Kill workers of a four-worker job that shares the GPUs and communicates through the host."""
    return _killed(session, "gloo", 2, "cluster.share_gpus=gloo")


def sharing_over_nccl(session: Session) -> Iterator[Row]:
    """Kill workers of a four-worker job over NCCL, on a machine with a single GPU."""
    machine = session.machine
    if len(machine.cards) > 1 or machine.nccl < SHARING_NCCL:
        yield needs("a machine with a single GPU, and NCCL 2.30 or newer", remedies.SHARING)
        return
    try:
        aborts.connect_on_one_gpu(session)
    except RunError:
        yield needs("an NCCL version that lets ranks share this GPU", "Use a newer NCCL.")
        return
    yield from _killed(session, "nccl", 2, "cluster.share_gpus=nccl")


def one_gpu_per_worker(session: Session) -> Iterator[Row]:
    """Kill workers of a job with one GPU per worker. With fewer than four GPUs, the job uses
    TP1."""
    cards = len(session.machine.cards)
    if cards < 2:
        return iter([needs("two GPUs", remedies.MORE_GPUS)])
    return _killed(session, "cards", min(2, cards // 2))


def interleaved(session: Session) -> Iterator[Row]:
    """Run two pipeline stages of two chunks each, with communication that overlaps computation."""
    if len(session.machine.cards) < 2:
        yield needs("two GPUs", remedies.MORE_GPUS)
        return
    job = (*SMALL, NO_BURN_IN, "train.steps=4", "model.num_layers=4", "train.micro_batch_size=1")
    stages = ("parallel.pipeline=2", "parallel.virtual_pipeline=2", "cluster.devices_per_node=2")
    _run(session, "one-stage", (*job, *grid(1, 1)))
    _run(session, "interleaved", (*job, *grid(1, 1), *stages))
    folder = session.folder
    both = compare_runs(folder / "interleaved", folder / "one-stage", TOLERANCE["float64"])
    yield promise("loss difference from a single worker", both.equal, both.max_loss_difference)


def _killed(session: Session, name: str, tensor: int, *settings: str) -> Iterator[Row]:
    calm = session.folder / "calm"
    if not calm.exists():
        _run(session, calm.name, (*KILLED, *grid(1, 1)))
    faults = [
        {
            "at_step": number * watched.ROUND + 1,
            "phase": phase,
            "target": {"replica": number % 2, "slot": number // 2 % tensor},
            "kind": "sigkill",
            "heal_at_step": number * watched.ROUND + 3,
        }
        for number, phase in enumerate(PHASES)
    ]
    summary = _run(session, name, (*KILLED, *grid(tensor, 2), *settings), faults).summary
    failures, lost = summary["failures"], summary["lost_steps"] + summary["restored_steps"]
    in_each = tuple(failure["phase"] for failure in failures) == PHASES
    yield promise("a worker is killed in each phase, failures", in_each, len(failures))
    yield promise("steps lost", lost == 0, lost)
    yield promise("replicas are bitwise identical", summary["replicas_bitwise_equal"] is True)
    both = compare_runs(session.folder / name, calm, TOLERANCE["float64"])
    yield promise("loss difference from a single worker", both.equal, both.max_loss_difference)
    if seconds := [
        failure["recover_seconds"] for failure in failures if failure["recover_seconds"]
    ]:
        yield measured("median time to recover, s", median(seconds))


def _run(
    session: Session, name: str, settings: Sequence[str], faults: Sequence[dict[str, Any]] = ()
) -> EverstepRun:
    """Run a job, and keep all its files except the checkpoints."""
    folder, limit = session.folder / name, session.limit_seconds
    try:
        program = "-m", watched.__name__
        return run_everstep(DEMO_CONFIG, (*settings, *PATIENT), [*faults], folder, limit, program)
    finally:
        shutil.rmtree(folder / "checkpoints", ignore_errors=True)


def _step_seconds(ended_at: Sequence[float]) -> float:
    return median(later - earlier for earlier, later in pairwise(ended_at[TIMED]))
