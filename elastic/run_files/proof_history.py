"""The wrong results of a run's GPUs, from its journal. The module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from everstep.elastic.protocol.anomalies import Diagnosis
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.journal.training import (
    AnomalyEntry,
    CheckOffEntry,
    ChecksEntry,
    GpuProvenEntry,
    ProofEntry,
    RollbackEntry,
)


@dataclass(slots=True)
class ProofHistory:
    """What status and metrics say about transient errors, proofs and proven GPUs."""

    transient_errors: int = 0
    proofs: int = 0
    proven_gpus: int = 0
    last_proof: ProofEntry | None = None
    last_proven: GpuProvenEntry | None = None
    returned_to: int | None = None
    """The earliest iteration before that GPU's first proof to which the job has gone back."""
    checks: dict[str, str] = field(default_factory=dict)
    """Which checks the ranks of the latest plan run, once they have said so."""

    def add(self, entry: JournalEntry) -> None:
        """Account for a journal entry."""
        match entry:
            case AnomalyEntry(diagnosis=Diagnosis.TRANSIENT):
                self.transient_errors += 1
            case ProofEntry():
                self.proofs += 1
                self.last_proof = entry
            case GpuProvenEntry():
                self.proven_gpus += 1
                self.last_proven = entry
                self.returned_to = None
            case ChecksEntry():
                self.checks = entry.checks
            case PlanEntry():
                self.checks = {}
                self._resume(entry.generation, entry.resume_step)
            case RollbackEntry():
                self._resume(entry.generation + 1, entry.resume_step)
            case CheckOffEntry(kind=kind):
                # The proofs of a check that is off are withdrawn.
                if self.last_proof and self.last_proof.kind == kind:
                    self.last_proof = None
                if (last := self.last_proven) and last.kind == kind and last.gpu in entry.gpus:
                    self.last_proven = self.returned_to = None

    def _resume(self, generation: int, step: int) -> None:
        if self.last_proven and self.last_proven.is_undone_by(generation, step):
            self.returned_to = step if self.returned_to is None else min(self.returned_to, step)
