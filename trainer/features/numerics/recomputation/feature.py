"""Compares the bits of one piece of the model in each step with those of Megatron's recomputation.

That reaches attention and norms, which no check of matrix products can see. If the inputs are equal
and the outputs are not, this GPU has erred, provided that the kernels are deterministic.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import torch
from torch import nn

from everstep.elastic.protocol.proofs import Proof, ProofKind
from everstep.elastic.run_files.output import say
from everstep.trainer.base.host_copies import current_stream
from everstep.trainer.features.numerics.proofs import Proofs
from everstep.trainer.features.numerics.recomputation.pieces import Piece, pieces_of
from everstep.trainer.features.numerics.recomputation.runs import Run, Runs
from everstep.trainer.hooks import library, rng_tracker
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.wrapping import Call

EQUAL_RUNS: Final = 16
"""The number of equal results from which a role's kernels count as deterministic."""


class Determinism:
    """What the kernels of each role have shown on this GPU."""

    def __init__(self) -> None:
        self.varying: set[str] = set()
        """The roles whose results have differed before they counted as deterministic."""
        self._equal: dict[str, tuple[list[object], int]] = {}

    def is_proof(self, role: str, first: Run, second: Run) -> bool:
        """Take in two runs whose checksums are on the host, and return whether one is wrong."""
        if role in self.varying or first.form != second.form:
            return False
        if first.chance != second.chance or not first.inputs.equal(second.inputs):
            return False
        form, count = self._equal.get(role, ([], 0))
        # Another shape may have another kernel.
        count = count if form == first.form else 0
        if first.output.equal(second.output):
            self._equal[role] = first.form, count + 1
            return False
        if count < EQUAL_RUNS:
            self.varying.add(role)
            say(
                f"Stopped comparing {role} with its recomputation, because their bits differ. "
                "Its kernels are probably not deterministic, which `everstep gpu-check` tests."
            )
        return count >= EQUAL_RUNS


class _Copy(NamedTuple):
    """The runs of a piece on their way to the host."""

    step: int
    piece: Piece
    on_host: list[Run]
    on_gpu: list[Run]
    """They may be from another stream, which must not reuse their memory before the copy."""
    arrived: torch.cuda.Event


class Recomputations:
    """The hook that checks the pieces of a model's `chunks` in turn. It never waits for the GPU."""

    def __init__(self, chunks: Iterable[nn.Module], proofs: Proofs) -> None:
        self._proofs = proofs
        self._pieces = deque(pieces_of(chunks))
        self._recomputed: set[Piece] = set()
        self._copies: deque[_Copy] = deque()
        self._determinism = Determinism()
        self._is_first_step = True

    @property
    def why_off(self) -> str:
        """Why nothing is compared, or ""."""
        if not self._recomputed.isdisjoint(self._pieces):
            return ""
        if self._determinism.varying:
            return "their kernels are not deterministic"
        return "Megatron has recomputed no attention or norm that can be compared"

    def train_step(self, call: Call) -> Any:
        # torch.compile would make a hook part of what it compiles in the first step.
        is_on = not self._is_first_step and self._proofs.is_on(ProofKind.RECOMPUTATION)
        self._is_first_step = False
        self._judge_arrived()
        if not (is_on and self._pieces):
            return call()
        piece = self._pieces.popleft()
        step = library.current().iteration(call)
        runs = Runs(_states_of_generators)
        with piece.module.register_forward_hook(runs, prepend=True, with_kwargs=True):
            result = call()
        if runs.has_run_without_gradients:
            self._recomputed.add(piece)
        if len(runs.found) == 2:
            on_host = [
                Run(form, chance, *(it.to("cpu", non_blocking=True) for it in checksums))
                for form, chance, *checksums in runs.found
            ]
            arrived = current_stream().record_event()
            self._copies.append(_Copy(step, piece, on_host, runs.found, arrived))
        if piece in self._recomputed and piece.role not in self._determinism.varying:
            self._pieces.append(piece)
        return result

    def _judge_arrived(self) -> None:
        while self._copies and self._copies[0].arrived.query():
            step, piece, runs, *_ = self._copies.popleft()
            if self._determinism.is_proof(piece.role, *runs):
                first, second = (zlib.crc32(it.output.numpy().tobytes()) for it in runs)
                operation = f"the module {piece.name}"
                self._proofs.report(Proof(ProofKind.RECOMPUTATION, step, operation, first, second))


def _states_of_generators() -> list[bytes]:
    """Megatron restores these for a recomputation, whereas a script's second pass draws anew."""
    states = torch.cuda.get_rng_state(), *rng_tracker.states().values()
    return [it.numpy().tobytes() for it in states]


RECOMPUTATION: Final = Feature(
    "comparing recomputed activations",
    without="A GPU that errs only in attention or in norms goes unnoticed.",
    hooks={Recomputations: {"train_step": Recomputations.train_step}},
    uses=("megatron.core.tensor_parallel.random:get_cuda_rng_tracker",),
)
