"""The progress of a job in words, the same wherever it is shown.

Steps have their numbers from 0, as in files and checkpoints: a job of 60 ends with ``step 59/59``.
"""

import math
from collections.abc import Sequence
from itertools import groupby

from everstep.elastic.protocol.journal.recovery import PlannedGuest
from everstep.elastic.protocol.journal.requests import ScaledEntry
from everstep.elastic.run_files.progress import Progress
from everstep.elastic.run_files.speed import Speed
from everstep.health.formatting import counted, duration

SLOWEST_SHARE = 0.8
"""Some replica is the slowest in every step. It is named if it was in this share of them."""


def figures_of(found: Progress | None, loop: str = "everstep") -> dict[str, str]:
    """The figures that are known, by name. Megatron's log counts iterations, from 1."""
    if found is None:
        return {}
    figures = {
        "step": f"{found.step}/{found.steps - 1}" if found.steps else str(found.step),
        "iteration": str(found.step + 1) if loop == "megatron" else "",
        "loss": _loss(found.loss),
        **rates_of(found),
        "time left": duration(found.seconds_left) if found.seconds_left else "",
        "lr": "" if found.learning_rate is None else f"{found.learning_rate:.2e}",
        "grad norm": "" if found.grad_norm is None else f"{found.grad_norm:.3g}",
        "peak memory": _memory(found.peak_memory_bytes),
        "validation loss": (
            ""
            if found.valid_step is None
            else f"{_loss(found.valid_loss)} (step {found.valid_step})"
        ),
    }
    return {name: value for name, value in figures.items() if value}


def line_of(found: Progress | None) -> str:
    """The figures as a line of a log."""
    return "  ".join(f"{name} {value}" for name, value in figures_of(found).items())


def snapshots_of(copies: int | None, interval: float | None, why_none: str | None) -> str:
    """Where the snapshots of Megatron's loop are, and how often they are taken; "" without any."""
    if why_none:
        return f"none, as {why_none}; only Megatron's checkpoints survive a failure"
    if not copies:
        return ""
    where = (
        "on two nodes"
        if copies > 1
        else "only in the agent's memory on this host: if the host or its agent is lost, the job "
        "resumes from its last checkpoint"
    )
    if interval is None:
        return where
    if interval <= 1:
        return f"of every step, {where}"
    cause = "the network" if copies > 1 else "copying"
    return f"only every {interval:g} steps, as {cause} cannot keep up; {where}"


def replicas_of(degrees: Sequence[Sequence[int]], guests: Sequence[PlannedGuest] = ()) -> str:
    """The layout of Megatron's loop: its whole replicas, and the number of `guests`."""
    if not degrees:
        return ""
    whole = len(degrees) - sum(len(each.replicas) for each in guests)
    text = f"{counted(whole, 'replica')} of TP{max(map(max, degrees))} x PP{len(degrees[0])}"
    return f"{text}, and {counted(len(guests), 'guest')}" if guests else text


def size_asked(wanted: int, reason: str) -> str:
    """A request for a size that the job has accepted."""
    size = counted(wanted, "replica") if wanted else "as many replicas as its nodes hold"
    return f"the job is to have {size} ({reason})"


def size_of(replicas: int, wanted: int | None, reason: str | None) -> str:
    """The size of a job that has a range of them, or was asked for one."""
    size = counted(replicas, "replica")
    if not wanted:
        return f"{size}; it takes the nodes that join, up to parallel.max_replicas"
    if wanted == replicas:
        return f"{size}, as requested ({reason})"
    waits = ", and it waits for nodes" * (wanted > replicas)
    return f"{size}; {wanted} are requested ({reason}){waits}"


def size_reached(entry: ScaledEntry) -> str:
    """The journal's entry of a job that trains at a new size."""
    text, free = f"the job trains with {counted(entry.replicas, 'replica')}", entry.free
    if entry.wanted > entry.replicas:
        return f"{text}, and waits for nodes to reach {entry.wanted}"
    if len(free) > 1:
        return f"{text}; nodes {_numbers(free)} are free"
    return f"{text}; node {free[0]} is free" if free else text


def guest_of(guest: PlannedGuest) -> str:
    """A guest, as the journal's entry of a plan has it."""
    replicas = guest.replicas
    names = f"replica{'s' * (len(replicas) > 1)} {_numbers(replicas)}"
    return f"{names} at TP{guest.degree}, with {guest.samples} of {guest.batch} samples"


def _numbers(numbers: Sequence[int]) -> str:
    """Ascending numbers, with runs of three or more as ranges: 0-2, 5."""
    grouped = groupby(enumerate(numbers), key=lambda each: each[1] - each[0])
    runs = ([str(number) for _, number in run] for _, run in grouped)
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 2 else ", ".join(run) for run in runs)


def no_snapshots(why: str, saves: bool) -> str:
    """What it means for a job that it takes no snapshots. `saves`: the script has a --save."""
    if not saves:
        return f"no snapshots are taken, as {why}; without --save, any restart ends the job"
    return (
        f"no snapshots are taken, as {why}; after a failure the job restarts from Megatron's "
        "newest checkpoint, so choose --save-interval with that in mind"
    )


def no_guests(why: str) -> str:
    """What becomes of a damaged replica in a job that cannot have guests."""
    return f"damaged replicas are dropped, because {why}"


def delays_of(found: Progress | None, nodes: Sequence[str] = ()) -> dict[str, str]:
    """What steps wait for, by name; `nodes` are those of the slowest replica."""
    delays = {}
    if found is not None and (found.slowest_share or 0.0) >= SLOWEST_SHARE:
        where = f" ({', '.join(nodes)})" if nodes else ""
        delays["slowest"] = (
            f"replica {found.slowest_replica}{where} in {found.slowest_share:.0%} of recent steps, "
            f"{found.slowest_ratio:.2f} x as long"
        )
    if found is not None and round(found.data_share or 0.0, 2):
        delays["waits for data"] = f"{found.data_share:.0%} of the time"
    return delays


def rates_of(found: Progress | Speed) -> dict[str, str]:
    """The figures of throughput by name; empty where one is not known."""
    return {
        "tokens/s": f"{found.tokens_per_second:,.0f}" if found.tokens_per_second else "",
        "tokens/s/GPU": _rate(found.tokens_per_second_per_gpu),
        "TFLOP/s/GPU": _rate(found.tflops_per_gpu),
        "MFU": "" if found.mfu is None else f"{found.mfu:.1%}",
    }


def _rate(rate: float | None) -> str:
    """Three digits at least: GPUs have hundreds of TFLOP/s, and CPUs thousandths."""
    if not rate:
        return ""
    return f"{rate:,.{max(0, 2 - math.floor(math.log10(rate)))}f}"


def _memory(size: int | None) -> str:
    """In the units of nvidia-smi."""
    if size is None:
        return ""
    return f"{size / 2**30:.1f} GiB" if size >= 2**30 else f"{size / 2**20:.1f} MiB"


def _loss(loss: float | None) -> str:
    """JSON has no number for a loss that is not finite."""
    return "not finite" if loss is None or not math.isfinite(loss) else f"{loss:.4f}"
