"""Brings the worst elements of the checked products to the host, which judges them in float64.

They travel once per step, because a copy in the middle of the passes would hold up their stream
behind a snapshot's. Until then, the GPU keeps only the worst few of each kind.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Final, NamedTuple

import torch
from torch import Tensor

from everstep.elastic.protocol.proofs import ENOUGH_PROOFS, Proof, ProofKind
from everstep.trainer.base.host_copies import current_stream, marker
from everstep.trainer.features.numerics.judging.product_proof import OUTPUTS, Accumulator, excess
from everstep.trainer.features.numerics.products.elements import worst_of
from everstep.trainer.features.numerics.products.kernels import Product

_MOST_KEPT: Final = 32


class _Kind(NamedTuple):
    stream: torch.cuda.Stream
    """Elements stay on their product's stream, so no stream waits for another."""
    accumulator: Accumulator
    operands: torch.dtype
    output: torch.dtype
    role: str


class _Copy(NamedTuple):
    step: int
    kind: _Kind
    elements: list[Tensor]
    done: torch.cuda.Event


class Findings:
    """The elements that await the host's judgment."""

    def __init__(self) -> None:
        self._kept: dict[_Kind, list[Tensor]] = defaultdict(list)
        self._copies: deque[_Copy] = deque()
        self.count = 0
        self.largest_excess = 0.0
        """The largest error so far, as a multiple of what rounding can explain."""

    def add(self, element: Tensor, product: Product, output: torch.dtype) -> None:
        """Keep an element that the current stream has computed."""
        operands = product.left.data.dtype
        kind = _Kind(current_stream(), product.accumulator, operands, output, product.role)
        self.count += 1
        kept = self._kept[kind]
        kept.append(element)
        if len(kept) == _MOST_KEPT:
            kept[:] = worst_of(kept, ENOUGH_PROOFS)

    def send(self, step: int) -> None:
        """Launch the copies of all that has been kept, which is from `step`."""
        if not self._kept:
            return
        kept, self._kept = self._kept, defaultdict(list)
        own = current_stream()
        for kind, elements in kept.items():
            torch.cuda.set_stream(kind.stream)
            try:
                worst = worst_of(elements, ENOUGH_PROOFS)
                copies = [it.to("cpu", non_blocking=True) for it in worst]
            finally:
                torch.cuda.set_stream(own)
            self._copies.append(_Copy(step, kind, copies, marker(kind.stream)))

    def proofs(self, *, waits: bool) -> list[Proof]:
        """Judge the copies that have arrived, or wait for all."""
        proofs = []
        while self._copies and (waits or self._copies[0].done.query()):
            step, kind, elements, done = self._copies.popleft()
            if waits:
                done.synchronize()
            for element in elements:
                values = element.numpy().astype("float64")
                found, terms = float(values[0]), values[1:]
                error = excess(found, terms, kind.accumulator, OUTPUTS[_name(kind.output)])
                self.largest_excess = max(self.largest_excess, error)
                if error > 1:
                    what = f"a product of {_name(kind.operands)} matrices for a layer's {kind.role}"
                    proofs.append(Proof(ProofKind.PRODUCT, step, what, found, float(terms.sum())))
        return proofs


def _name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
