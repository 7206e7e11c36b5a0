"""Journal entries about numerical faults and the user's code."""

from typing import Literal

from msgspec import UNSET, UnsetType

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.proofs import ProofKind
from everstep.ntp.layout.ranges import Range


class AnomalyEntry(JournalEntry, frozen=True, kw_only=True, tag="anomaly"):
    """A step had a NaN, a spike or silent data corruption."""

    identified_by = ("id",)

    id: str
    """The identifier of the anomaly."""
    step: int
    """The step that had the anomaly."""
    generation: int
    """The recovery generation that ran the step."""
    kind: str
    """The kind of anomaly: `nan`, `inf`, `spike` (of the loss), `grad_norm`, `weights`, or that
    of a `proof`."""
    diagnosis: str
    """`transient` (a GPU erred once), `persistent` (a GPU keeps erring), `correct` (the data or
    the model is the cause) or `undecided`."""
    action: str
    """The job's response: `redo` (compute the step again), `fence` (exclude the GPU), `skip` (the
    optimizer update), `continue`, `rollback` or `halt`."""
    device: str | None
    """The suspected GPU, or null unless exactly one GPU is suspected."""
    began_at: float
    """The time at which the step began."""
    diagnosed_at: float
    """The time of the diagnosis."""
    reason: str
    """A description of the anomaly and its diagnosis."""
    node: int | UnsetType = UNSET
    """The node of the suspected GPUs, if there are several and it has them all."""


class GpusBlamedEntry(JournalEntry, frozen=True, kw_only=True, tag="gpus_blamed"):
    """A wrong result repeated on some GPUs, and was gone without them.

    Later allocations of the run do without them too, for `rerun.transient_window_seconds`.
    """

    identified_by = ("anomaly",)

    anomaly: str
    """The `id` of the anomaly that showed this."""
    seen_at: float
    """The time of that anomaly."""
    gpus: tuple[str, ...]
    """The GPUs, by UUID or else as `host/index`."""
    is_on_trial: bool
    """Whether they are only a part of the suspects, because the job could not spare all."""


class ProofEntry(JournalEntry, frozen=True, kw_only=True, tag="proof"):
    """A GPU has computed a provably wrong result. Only the first few of each GPU are listed."""

    identified_by = ("generation", "device", "number")

    generation: int
    """The recovery generation that ran the step."""
    device: str
    """The GPU."""
    number: int
    """The number of the proof among those of this GPU and generation."""
    gpu: str
    """The GPU's UUID, or else `host/index`, by which a later allocation recognizes it."""
    kind: str
    """`product` (the host has computed an element of a matrix product again), `recomputation`
    (the GPU gave other bits for the same inputs) or `flip` (the optimizer's state has changed)."""
    step: int
    """The step that computed the result."""
    operation: str
    """What the GPU computed, or what has flipped."""
    wrong: str
    """The GPU's value, or for a recomputation the checksum of one result. Empty for a flip."""
    right: str
    """The host's value, or the checksum of the other result."""
    found_at: float
    """The time at which the controller got the proof."""
    found_in: int
    """The step that was in progress then."""

    @property
    def finding(self) -> str:
        """The wrong result, as a clause."""
        if self.kind == ProofKind.FLIP:
            return self.operation
        if self.kind == ProofKind.PRODUCT:
            values = f"{self.wrong} instead of {self.right}"
        else:
            values = f"two results for the same inputs (checksums {self.wrong} and {self.right})"
        return f"in iteration {self.step + 1}, {self.operation} gave {values}"


class GpuProvenEntry(JournalEntry, frozen=True, kw_only=True, tag="gpu_proven"):
    """A GPU is faulty, because it has given proofs and its peers have not."""

    identified_by = ("generation", "gpu")

    generation: int
    """The latest recovery generation."""
    device: str
    """The GPU."""
    gpu: str
    """Its UUID, or else `host/index`."""
    kind: str
    """The kind of its proofs."""
    step: int
    """The first doubtful step. Only a sample is checked, so the errors may have begun earlier."""
    last_step: int
    """The last doubtful step, unless the job trains on with the GPU."""
    checkpoint: int | None
    """The step of the newest checkpoint from before the doubtful steps, or null."""
    stays: bool
    """Whether the job uses the GPU until another can replace it. It does so if it needs the GPU,
    and either has no other or has no proofs of the kind `product`."""
    rolls_back: bool
    """Whether the job goes back before the doubtful steps, as it does unless the GPU stays. If it
    has no state from then, `errors_kept` follows."""
    found_at: float
    """The time of the decision."""
    reason: str
    """The number of proofs, and the last one."""

    def is_undone_by(self, generation: int, resume_step: int) -> bool:
        """Return whether the plan `generation` continues without the doubtful steps."""
        return not self.stays and generation > self.generation and resume_step <= self.step


class ErrorsKeptEntry(JournalEntry, frozen=True, kw_only=True, tag="errors_kept"):
    """The job has no state from before a faulty GPU's first proof, and keeps its weights."""

    identified_by = ("generation", "gpu")

    generation: int
    """The `generation` of the `gpu_proven` entry."""
    device: str
    """The GPU."""
    gpu: str
    """Its UUID, or else `host/index`."""
    step: int
    """The step of its first proof."""


class CheckOffEntry(JournalEntry, frozen=True, kw_only=True, tag="check_off"):
    """A check is switched off, because many GPUs fail it or a script's edit looks like a flip."""

    identified_by = ("kind", "found_at")

    generation: int
    """The latest recovery generation."""
    kind: str
    """The check, as in `proof`."""
    gpus: tuple[str, ...]
    """The GPUs that have failed it, by UUID or else as `host/index`."""
    found_at: float
    """The time of the decision."""
    reason: str
    """A description of the evidence."""


class ChecksEntry(JournalEntry, frozen=True, kw_only=True, tag="result_checks"):
    """The ranks have reported which checks for wrong results they run, or a change of that."""

    generation: int
    """The recovery generation of these ranks."""
    checks: dict[str, str]
    """For each check, `on`, or a phrase that says where and why it is off."""


class NonFiniteEntry(JournalEntry, frozen=True, kw_only=True, tag="non_finite"):
    """A step's loss or gradients were not finite, so its optimizer update was skipped."""

    identified_by = ("step",)

    step: int
    """The step whose loss or gradients were not finite."""
    update: str = "skipped"
    """The outcome of the step's optimizer update, which is always `skipped`."""


class RollbackEntry(JournalEntry, frozen=True, kw_only=True, tag="rollback"):
    """The job returns to an earlier state, and may skip data, after an anomaly or on request."""

    identified_by = ("generation", "step", "data", "request")

    generation: int
    """The recovery generation that the rollback ends."""
    step: int
    """The step that had the numerical fault, or that a request or a GPU's removal interrupted."""
    data: tuple[int, int] | None
    """The indices of the first and the last global batch that are skipped, or null if none is. Each
    index is one less than the number of its iteration."""
    resume_step: int
    """The step at which training resumes."""
    more_data: tuple[tuple[int, int], ...] = ()
    """Further ranges like `data`, if a request had several."""
    request: str = ""
    """The identifier of the `everstep rollback` request, or an empty string."""
    only_skips: bool = False
    """Whether the job only skips the batch of `step`, which does not count as a rollback."""
    reason: str = ""
    """The reason for the rollback."""

    @property
    def skipped(self) -> tuple[Range, ...]:
        """All global batches that this rollback skips."""
        ranges = filter(None, (self.data, *self.more_data))
        return tuple(Range(first, last + 1) for first, last in ranges)


class StepsCorruptEntry(JournalEntry, frozen=True, kw_only=True, tag="steps_corrupt"):
    """A rollback abandoned steps, because of corrupt weights, a loss spike or a request.

    everstep never loads a checkpoint of these steps, even if Megatron's tracker file names one.
    """

    identified_by = ("generation", "step", "last_step")

    generation: int
    """The recovery generation that the rollback ends."""
    step: int
    """The first abandoned step."""
    last_step: int
    """The last abandoned step."""


class ScriptErrorEntry(JournalEntry, frozen=True, kw_only=True, tag="script_error"):
    """The training script, or everstep's own code in one of its ranks, raised an exception.

    An error that repeats has one entry.
    """

    identified_by = ("generation", "step", "error")

    step: int
    """The step that was in progress."""
    generation: int
    """The recovery generation that ran the step."""
    member: str
    """The worker that raised the exception."""
    error: str
    """The type and message of the exception."""
    traceback: str
    """The traceback of the exception."""
    is_everstep_bug: bool = False
    """Whether everstep's own code has raised it."""


class UserCodeSlowEntry(JournalEntry, frozen=True, kw_only=True, tag="user_code_slow"):
    """The data loader has kept a worker waiting for 10 s."""

    step: int
    """The step that is waiting for data."""
    activity: Literal["waiting_for_data"] = "waiting_for_data"
    """Always `waiting_for_data`."""
    began_at: float
    """The time at which the wait began."""
    limit_seconds: float
    """The longest wait that is allowed before it counts as an error of the user code."""
    reason: str
    """A description of the wait and its limit."""


class UserCodeReturnedEntry(JournalEntry, frozen=True, kw_only=True, tag="user_code_returned"):
    """The slow data loader of the last `user_code_slow` entry has returned."""

    step: int
    """The step that waited for data."""
    ended_at: float
    """The time at which a worker last reported that it was waiting."""
