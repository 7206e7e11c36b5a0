"""What a job does without, why, and for how long."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

from everstep.elastic.protocol.recovery_checks import RecoveryKind

NAMED_GPUS: Final = 8
REPORT_BUG: Final = "report that bug to everstep's developers"
"""The end of the remedy for whatever a job has lost through everstep's own fault."""
STANDBY_CONTEXTS: Final = "CUDA contexts in standby processes"
"""The feature that a job does without once a rank has run out of memory beside one."""


class Subject(StrEnum):
    """The things that a job can do without."""

    GPUS = "gpus"
    IN_PLACE = "in_place"
    REDUCED_TP = "reduced_tp"
    MICROBATCH_GROUP = "microbatch_group"
    SMALL_LAYOUTS = "small_layouts"
    """Some of the layouts with fewer replicas. `FEWER_REPLICAS` is all of them."""
    FEWER_REPLICAS = "fewer_replicas"
    SNAPSHOTS = "snapshots"
    FEATURE = "feature"


class Source(StrEnum):
    """The evidence behind a ban."""

    FAILURES = "failures"
    WRONG_RESULTS = "wrong_results"
    RANK = "rank"
    CHECK = "check"
    QUARANTINE = "quarantine"
    STRAGGLER = "straggler"
    PAIR_TEST = "pair_test"
    TRIAL = "trial"
    BUG = "bug"


class Ban(msgspec.Struct, frozen=True, kw_only=True):
    """Something that the job does not use. Without `until` or `recoveries`, the ban lasts until
    the job's next start, or until new evidence withdraws it."""

    subject: Subject
    """`gpus`, `in_place`, `reduced_tp`, `microbatch_group`, `small_layouts`, `fewer_replicas`,
    `snapshots`, or another `feature`."""
    source: Source
    """The evidence: `failures` that repeat, `wrong_results`, the report of a `rank`, the `check` of
    a recovery, a `quarantine`, a `straggler`, the network's `pair_test`, a `trial` without some
    nodes after that test has named none, or a known or suspected `bug` of everstep's."""
    reason: str
    """What happened."""
    remedy: str = ""
    """What you can do about it, unless the reason says so."""
    devices: tuple[str, ...] = ()
    """The banned GPUs."""
    is_in_use: bool = False
    """Whether some of them train all the same, because the job needs them."""
    replicas: int = 0
    """The largest number of replicas that a ban of layouts covers, or 0 for all but the job's."""
    until: float | None = None
    """The time at which the ban expires, or null."""
    recoveries: int | None = None
    """The number of recoveries after which it expires, or null."""
    times: int = 1
    """How many times in a row the subject has been banned."""
    generation: int = 0
    """The plan whose failure led to the ban, or 0."""
    feature: str | msgspec.UnsetType = msgspec.UNSET
    """The name of the feature that the ranks must not use, as for a bug."""
    is_on_trial: bool | msgspec.UnsetType = msgspec.UNSET
    """True if the GPUs are only a part of the suspects of wrong results, which take turns."""

    @property
    def what(self) -> str:
        """The subject in words."""
        gpus = ", ".join(self.devices[:NAMED_GPUS])
        if len(self.devices) > NAMED_GPUS:
            gpus += f" and {len(self.devices) - NAMED_GPUS} more GPUs"
        return {
            Subject.GPUS: gpus,
            Subject.IN_PLACE: "recovery in place",
            Subject.REDUCED_TP: "reduced TP",
            Subject.MICROBATCH_GROUP: "larger microbatch groups",
            Subject.SMALL_LAYOUTS: f"layouts with fewer than {self.replicas + 1} replicas",
            Subject.FEWER_REPLICAS: "layouts with fewer replicas",
            Subject.SNAPSHOTS: "snapshots",
            Subject.FEATURE: self.feature or "",
        }[self.subject]

    @property
    def explanation(self) -> str:
        """The reason, followed by the remedy."""
        return f"{self.reason}; {self.remedy}" if self.remedy else self.reason

    @property
    def is_guess(self) -> bool:
        """Whether the job has yet to see that these nodes make a difference."""
        return self.source is Source.TRIAL and self.times == 1

    def overlaps(self, other: Ban) -> bool:
        """Return whether both bans are about the same thing, on the same kind of evidence."""
        if (self.subject, self.source, self.feature) != (
            other.subject,
            other.source,
            other.feature,
        ):
            return False
        return not self.devices or not set(self.devices).isdisjoint(other.devices)


_CHECKED: Final = {
    RecoveryKind.IN_PLACE: Subject.IN_PLACE,
    RecoveryKind.REDUCED_TP: Subject.REDUCED_TP,
    RecoveryKind.FEWER_REPLICAS: Subject.FEWER_REPLICAS,
    RecoveryKind.SAME_LAYOUT: Subject.SNAPSHOTS,
}


def bans_for_mismatches(mismatches: dict[RecoveryKind, str]) -> list[Ban]:
    """Return a ban for each kind of recovery that has failed its check, given the reasons."""
    overrule = ", or overrule the check with `everstep update --set megatron.protection=trusted`"
    return [
        Ban(
            subject=subject,
            source=Source.CHECK,
            reason=f"the recovery {kind.phrase} failed its check: {mismatches[kind]}",
            remedy="fix the script" if subject is Subject.IN_PLACE else f"fix the script{overrule}",
        )
        for kind, subject in _CHECKED.items()
        if mismatches.get(kind)
    ]
