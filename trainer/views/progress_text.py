"""Text about a job's progress, shared by the live panel, the status and the report."""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from everstep.elastic.planning.explain import note_on_guests
from everstep.elastic.protocol.journal.recovery import PlannedGuest
from everstep.elastic.protocol.journal.requests import ScaledEntry
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.elastic.run_files.first_layout import FirstLayout
from everstep.elastic.run_files.progress import Progress
from everstep.elastic.run_files.speed import Speed
from everstep.elastic.run_files.status import JobStatus
from everstep.health.formatting import counted, duration, step_name


def progress_rows(found: Progress | None) -> dict[str, str]:
    """Return the known training metrics as text, by label."""
    if found is None:
        return {}
    last = f"/{found.steps}" if found.steps else ""
    rows = {
        "iteration": f"{found.step + 1}{last}",
        "loss": _loss(found.loss),
        **rates_of(found),
        "time left": duration(found.seconds_left) if found.seconds_left else "",
        "lr": "" if found.learning_rate is None else f"{found.learning_rate:.2e}",
        "grad norm": "" if found.grad_norm is None else f"{found.grad_norm:.3g}",
        "peak memory": _memory(found.peak_memory_bytes),
        "validation loss": (
            ""
            if found.valid_step is None
            else f"{_loss(found.valid_loss)} ({step_name(found.valid_step)})"
        ),
    }
    return {name: value for name, value in rows.items() if value}


def line_of(found: Progress | None) -> str:
    """Return the training metrics as one log line."""
    return "  ".join(f"{name} {value}" for name, value in progress_rows(found).items())


def snapshots_of(
    copies: int | None, interval: float | None, why_none: str | None, cause: str | None
) -> str:
    """Describe where the job keeps its snapshots and how often it takes them.

    Returns an empty string if nothing is known about snapshots.
    """
    if why_none:
        return f"none, because {why_none}. Only Megatron's checkpoints survive a failure"
    if not copies:
        return ""
    where = (
        "on two nodes"
        if copies > 1
        else "only in the agent's memory on this host. If the host or its agent is lost, so is "
        "all training that is not saved on disk"
    )
    if interval is None:
        return where
    if interval <= 1:
        return f"after every iteration, {where}"
    why = why_snapshots_are_rare(cause, has_buddy=copies > 1)
    return f"only every {interval:g} iterations ({why}), {where}"


def snapshot_cost_of(status: JobStatus) -> str:
    """Describe the memory and the time that snapshots take, or return "" if that is unknown."""
    if not (status.snapshot_copies and status.snapshot_buffers):
        return ""
    copies = status.snapshot_copies * status.snapshot_buffers + status.local_copies
    cost = f"{copies} copies of the state in host memory"
    if status.local_copies:
        cost += f", {status.local_copies} of them local copies of the latest iterations"
    if status.snapshot_overhead is not None:
        cost += f", and {status.snapshot_overhead:.2%} more time per iteration"
    return cost


def why_snapshots_are_rare(cause: str | None, *, has_buddy: bool = False) -> str:
    """Return a phrase that says why not every step gets a snapshot."""
    if cause == "memory":
        return "because host memory is short"
    if cause == "overhead":
        return "to save time, see megatron.max_snapshot_overhead"
    return f"because {'the network' if has_buddy else 'copying'} cannot keep up"


def replicas_of(degrees: Sequence[Sequence[int]], guests: Sequence[PlannedGuest] = ()) -> str:
    """Describe the replicas at full TP and the number of reduced-TP ones."""
    if not degrees:
        return ""
    whole = len(degrees) - sum(len(guest.replicas) for guest in guests)
    text = f"{counted(whole, 'replica')} of TP{max(map(max, degrees))} x PP{max(map(len, degrees))}"
    return f"{text}, and {counted(len(guests), 'guest')}" if guests else text


def first_layout_of(first: FirstLayout) -> str:
    """Say up to which iteration a run can be expected to equal torchrun's bit for bit."""
    if first.until_iteration is None:
        return "lacked GPUs, so all losses can differ from torchrun's by rounding"
    kept = f"kept up to iteration {first.until_iteration}"
    if first.is_kept:
        return f"{kept}, so expect torchrun's losses bit for bit"
    return f"{kept}, after which the losses can differ from torchrun's by rounding"


def size_asked(wanted: int, reason: str) -> str:
    """Return the log line for an accepted request to scale the job."""
    size = counted(wanted, "replica") if wanted else "as many replicas as its nodes hold"
    return f"The job will scale to {size} ({reason})."


def size_of(replicas: int, wanted: int | None, reason: str | None) -> str:
    """Describe the current and the requested number of replicas of a job that can be scaled."""
    size = counted(replicas, "replica")
    if not wanted:
        return f"{size}, growing up to parallel.max_replicas as nodes join"
    if wanted == replicas:
        return f"{size}, as requested ({reason})"
    waits = ", waiting for nodes" if wanted > replicas else ""
    return f"{size}, {wanted} requested ({reason}){waits}"


def size_reached(entry: ScaledEntry) -> str:
    """Return the log line for a job that has started to train with a new number of replicas."""
    text = f"The job trains with {counted(entry.replicas, 'replica')}"
    free = entry.free
    if entry.wanted > entry.replicas:
        return f"{text}, and waits for nodes to reach {entry.wanted}."
    if len(free) > 1:
        return f"{text}. Nodes {_numbers(free)} are free."
    return f"{text}. Node {free[0]} is free." if free else f"{text}."


def guest_of(guest: PlannedGuest) -> str:
    """Describe replicas that run at reduced TP: their numbers, TP degree and sample count."""
    replicas = guest.replicas
    names = f"{'replicas' if len(replicas) > 1 else 'replica'} {_numbers(replicas)}"
    stages = f" x PP{guest.stages}" if guest.stages else ""
    return f"{names} at TP{guest.degree}{stages}, with {guest.samples} of {guest.batch} samples"


def with_note_on_guests(rows: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield labeled `rows`, and after the first that names a guest, one that says what that is."""
    note = ""
    for row in rows:
        yield row
        if not note and (note := note_on_guests(" ".join(row))):
            yield "", note


def _numbers(numbers: Sequence[int]) -> str:
    """Format ascending numbers, with runs of three or more as ranges: 0-2, 5."""
    grouped = groupby(enumerate(numbers), key=lambda pair: pair[1] - pair[0])
    runs = ([str(number) for _, number in run] for _, run in grouped)
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 2 else ", ".join(run) for run in runs)


def own_files(own: OwnFiles) -> str | None:
    """Say what follows from the script's own files, apart from a loss of the snapshots."""
    if own == OwnFiles():
        return "The script's last save added no file of its own, so snapshots lack none."
    warnings = []
    if own.what_was_reset:
        warnings.append(f"Check the script's own files: {own.what_was_reset}.")
    if own.lacks_in_extra_saves:
        warnings.append(
            "The job saves a checkpoint only when the script does, or at a stop with "
            f"--exit-signal-handler, because any other would lack {' or '.join(own.files)}. Write "
            "such files in every call of save_checkpoint."
        )
    return f"WARNING: {' '.join(warnings)}" if warnings else None


def no_snapshots(why: str, saves: bool) -> str:
    """Return the warning for a job that takes no in-memory snapshots of its training state.

    `saves` is whether the script has --save.
    """
    if not saves:
        return f"No snapshots are taken, because {why}. Without --save, any restart ends the job."
    return (
        f"No snapshots are taken, because {why}. After a failure, the job restarts from Megatron's "
        "latest checkpoint, so choose --save-interval with that in mind."
    )


def no_guests(why: str) -> str:
    """Return a phrase that says why a replica that lost a GPU cannot continue at a lower TP."""
    return f"a replica that loses a GPU is dropped, because {why}"


def rates_of(found: Progress | Speed) -> dict[str, str]:
    """Return the throughput metrics by label, with an empty string for an unknown one."""
    return {
        "tokens/s": f"{found.tokens_per_second:,.0f}" if found.tokens_per_second else "",
        "tokens/s/GPU": _rate(found.tokens_per_second_per_gpu),
        "TFLOP/s/GPU": _rate(found.tflops_per_gpu),
        "MFU": "" if found.mfu is None else f"{found.mfu:.1%}",
    }


def _rate(rate: float | None) -> str:
    """Format a throughput with at least three significant digits.

    GPUs reach hundreds of TFLOP/s, but CPUs only thousandths.
    """
    if not rate:
        return ""
    return f"{rate:,.{max(0, 2 - math.floor(math.log10(rate)))}f}"


def _memory(size: int | None) -> str:
    """Format a number of bytes in the units of nvidia-smi."""
    if size is None:
        return ""
    return f"{size / 2**30:.1f} GiB" if size >= 2**30 else f"{size / 2**20:.1f} MiB"


def _loss(loss: float | None) -> str:
    """Format a loss. None means that it is not finite, because JSON has no number for that."""
    return "not finite" if loss is None or not math.isfinite(loss) else f"{loss:.4f}"
