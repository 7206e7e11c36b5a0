"""Whole jobs: one worker alone, and several of which one is killed in each phase."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

from benchmarks.gpu_check import aborts, watched
from benchmarks.gpu_check.session import Row, Session, is_emulated, measured, needs, promise
from benchmarks.lib.common import DEMO_CONFIG, BenchmarkError, EverstepRun, run_everstep
from everstep.elastic.planning.forecast import Forecast, forecast
from everstep.elastic.run_files.speed import speed_of
from everstep.trainer.config.file import load
from everstep.trainer.model.job_shape import cluster_devices, element_bytes, job_shape
from everstep.trainer.operations.demo import TOLERANCE
from everstep.trainer.views.compare import compare_runs

MEGABYTE = 1e6
BESIDE_THE_PLAN = 200 * MEGABYTE
"""What a worker may hold besides its state: Adam's windows, and those of cuBLAS."""
PHASES = ("forward", "backward", "grad_sync", "vote", "optimizer")
TIMED = slice(3, 12)
"""Steps behind the first ones, and before the first save."""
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
"""160 million parameters, which fit into 8 GB."""
PATIENT = (
    "health.progress_floor_seconds=120",
    "health.heartbeat_timeout_seconds=60",
    "health.quarantine_seconds=0.01",
    "health.quarantine_max_seconds=0.01",
)
"""For workers that wait for a lost one, or for the profiler."""
NO_BURN_IN = "health.burn_in='off'"
KILLED = (*SMALL, NO_BURN_IN, f"train.steps={watched.ROUND * len(PHASES) + 2}")
"""With the burn-in, each GPU that returns would be tested for a minute."""


def grid(tensor: int, replicas: int) -> tuple[str, ...]:
    """The settings of a job on one node."""
    sizes = f"parallel.tensor={tensor}", f"parallel.replicas={replicas}"
    return ("cluster.nodes=1", f"cluster.devices_per_node={tensor * replicas}", *sizes)


def alone(session: Session) -> Iterator[Row]:
    """A job of one worker over NCCL, in bfloat16 and with all checks of its numbers."""
    length = "train.steps=20", "checkpoint.every_steps=13", "train.learning_rate=0.0001"
    # The large matmuls of the burn-in would take a minute of a CPU.
    sizes = (*SMALL, NO_BURN_IN) if is_emulated() else LARGE
    settings = (*grid(1, 1), *sizes, *length, "train.dtype=bfloat16")
    config = load(DEMO_CONFIG, settings)
    run = _run(session, "alone", settings)
    losses = [step["loss"] for step in run.steps]
    yield promise("learns over NCCL: last loss", losses[-1] < losses[0], losses[-1])
    stalls = [entry["stall_seconds"] for entry in run.journal if entry["event"] == "checkpoint"]
    yield promise("saves: stall, ms", bool(stalls), 1e3 * stalls[0] if stalls else "")

    seen = json.loads((session.folder / "alone" / "logs" / watched.SEEN).read_text())
    plan = forecast(job_shape(config), cluster_devices(config), ())
    assert isinstance(plan, Forecast)
    planned = plan.memory(element_bytes(config))[0]
    yield measured("memory by everstep plan, MB", planned / MEGABYTE)
    fits = planned <= seen["held"] <= planned + BESIDE_THE_PLAN
    yield promise("between two steps, MB", fits, seen["held"] / MEGABYTE)
    yield measured("at its peak, MB", seen["peak"] / MEGABYTE)
    # The next step's line has all that the watched one allocated, and later steps add little.
    shown = run.steps[watched.PROFILED + 1]["peak_memory_bytes"]
    is_torchs = seen["peak"] <= shown <= 1.01 * seen["peak"]
    yield promise("peak memory in steps.jsonl is torch's, MB", is_torchs, shown / MEGABYTE)
    card, speed = session.machine.cards[0], speed_of(run.steps[TIMED])
    yield measured("TFLOP/s", speed.tflops_per_gpu or 0.0)
    if speed.mfu is None:
        yield needs(f"a peak for {card!r}, for MFU")
    else:
        yield promise(f"MFU of {card}, %", 0 < speed.mfu < 1, 100 * speed.mfu)
    if seen["idle"] is None:
        yield needs("a profiler that can trace the GPU")
    else:
        yield measured("device waits for the host, %", 100 * seen["idle"])

    yield measured("step, ms", 1e3 * _step_seconds([step["at"] for step in run.steps]))


def sharing_over_gloo(session: Session) -> Iterator[Row]:
    """Four workers on the cards that there are, whose messages go through the host."""
    return _killed(session, "gloo", 2, "cluster.share_gpus=gloo")


def sharing_over_nccl(session: Session) -> Iterator[Row]:
    """The same over NCCL, where there is no second card to try that with."""
    machine = session.machine
    if len(machine.cards) > 1 or machine.nccl < SHARING_NCCL:
        yield needs("a single card, and NCCL 2.30")
        return
    try:
        aborts.connect_on_one_card(session)
    except BenchmarkError:
        yield needs("an NCCL that lets ranks share this card")
        return
    yield from _killed(session, "nccl", 2, "cluster.share_gpus=nccl")


def between_cards(session: Session) -> Iterator[Row]:
    """The same with a card for each worker; with fewer than four, a replica is one worker."""
    cards = len(session.machine.cards)
    if cards < 2:
        return iter([needs("two cards")])
    return _killed(session, "cards", min(2, cards // 2))


def interleaved(session: Session) -> Iterator[Row]:
    """Two stages of two chunks each, whose messages travel while they compute."""
    if len(session.machine.cards) < 2:
        yield needs("two cards")
        return
    job = (*SMALL, NO_BURN_IN, "train.steps=4", "model.num_layers=4", "train.micro_batch_size=1")
    stages = ("parallel.pipeline=2", "parallel.virtual_pipeline=2", "cluster.devices_per_node=2")
    _run(session, "one-stage", (*job, *grid(1, 1)))
    _run(session, "interleaved", (*job, *grid(1, 1), *stages))
    folder = session.folder
    both = compare_runs(folder / "interleaved", folder / "one-stage", TOLERANCE["float64"])
    yield promise("losses beside one worker's", both.equal, both.max_loss_difference)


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
    in_each = tuple(each["phase"] for each in failures) == PHASES
    yield promise("a kill in each phase; failures", in_each, len(failures))
    yield promise("steps lost", lost == 0, lost)
    yield promise("replicas bitwise equal", summary["replicas_bitwise_equal"] is True)
    both = compare_runs(session.folder / name, calm, TOLERANCE["float64"])
    yield promise("losses beside one worker's", both.equal, both.max_loss_difference)
    if seconds := [each["recover_seconds"] for each in failures if each["recover_seconds"]]:
        yield measured("time to recover, median, s", median(seconds))


def _run(
    session: Session, name: str, settings: Sequence[str], faults: Sequence[dict[str, Any]] = ()
) -> EverstepRun:
    """Run a job, and leave its files but for the checkpoints."""
    folder, limit = session.folder / name, session.limit_seconds
    try:
        program = "-m", watched.__name__
        return run_everstep(DEMO_CONFIG, (*settings, *PATIENT), [*faults], folder, limit, program)
    finally:
        shutil.rmtree(folder / "checkpoints", ignore_errors=True)


def _step_seconds(ended_at: Sequence[float]) -> float:
    return median(later - earlier for earlier, later in pairwise(ended_at[TIMED]))
