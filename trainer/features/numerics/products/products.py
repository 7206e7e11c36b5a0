"""Checks a sample of Transformer Engine's matrix products, and reports those that are proven wrong.

The check only reads, on the product's own stream and right after it. Whatever waits for the product
before it changes an operand or the output therefore waits for the check too.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from random import Random
from typing import Any, Final, Protocol

import torch

from everstep.elastic.protocol.proofs import Proof
from everstep.elastic.run_files.output import say
from everstep.trainer.base.errors import describe
from everstep.trainer.features.metrics.gpu_usage.gpu_metrics import peak_memory
from everstep.trainer.features.numerics.products import elements
from everstep.trainer.features.numerics.products.findings import Findings
from everstep.trainer.features.numerics.products.kernels import KERNELS, Reader
from everstep.trainer.hooks import library
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.wrapping import Call

FULL_FLOPS: Final = 2e12
"""A smaller product is checked less often, in proportion, since a check has a fixed cost."""
LEAST_PRODUCTS: Final = 35
"""A step counts as at least so many products, so that a small model gets checks too."""
ROOM_BYTES: Final = 512 << 20
"""The memory that must be left at the job's peak, for the copies and for cuBLAS's workspaces."""
UNCHECKED_STEPS: Final = 2
"""The optimizer allocates its state in the first step, so memory peaks only in the second."""
_EXTENSION: Final = "transformer_engine_torch"
_MOST_TRIES: Final = 8
"""So many products in a row are tried for one that has a bound."""


class Listener(Protocol):
    """Says how much to check, and takes the proofs."""

    @property
    def share(self) -> float:
        """The share of products to check, which is 0 if the check is off."""

    def report(self, proof: Proof) -> None:
        """Pass a proof on."""


def checks_per_step(share: float, products: int, flops: float) -> float:
    """Return how many of a step's products to check, if each has `flops` on average."""
    return share * max(LEAST_PRODUCTS, products * min(1.0, flops / FULL_FLOPS))


class Products:
    """The check on one rank during one plan. An error of its own only switches it off."""

    def __init__(self, listener: Listener) -> None:
        self.findings = Findings()
        self._listener = listener
        self._chance = Random()
        self._signs = elements.Signs()
        self._has_room = self.has_failed = False
        self._step = self._steps_done = 0
        self._sampled, self._sampled_flops = 0, 0
        self._owed = 1.0
        """The checks that are yet to be planned, including fractions from earlier steps."""
        self._count = self._per_step = 0
        """The number of products so far, and that of the last step in which they were counted."""
        self._due = self._stride = math.inf
        """The count at which the next check is due, and the distance to the one after it."""

    def train_step(self, call: Call) -> Any:
        with self.sampled(library.current().iteration(call)):
            return call()

    @contextmanager
    def sampled(self, step: int) -> Iterator[None]:
        """Check some products of the `with` block. Their proofs follow within a step."""
        self._report(waits=False)
        self._step = step
        checks = 0.0
        with self._failing_alone():
            checks = self._plan_checks()
        is_last_unchecked = self._steps_done == UNCHECKED_STEPS - 1 and self._listener.share > 0
        if checks or is_last_unchecked:
            with self._checking(self._per_step / checks if checks and self._per_step else math.inf):
                yield
                self._per_step = self._count
        else:
            yield
        self._steps_done += 1
        self._report(waits=False)

    def all_checked(self) -> AbstractContextManager[None]:
        """Return a context in which every product is checked, unless the check is off."""
        return self._checking(0.0) if self._is_on() else nullcontext()

    def wait_for_proofs(self) -> list[Proof]:
        """Wait for all checks so far, and return the new proofs, which this has reported."""
        return self._report(waits=True)

    def close(self) -> None:
        """Free the check's GPU memory, as a rank must before it stays for another plan."""
        self.findings, self._signs = Findings(), elements.Signs()

    @property
    def why_off(self) -> str:
        """Why this GPU's products go unchecked, or "". Ask between two steps."""
        if self.has_failed:
            return "the check has raised an error"
        if torch.version.hip:
            return "its bounds hold only for NVIDIA's GPUs"
        if (extension := sys.modules.get(_EXTENSION)) is None:
            return "the model does not use Transformer Engine"
        if not all(_is_stock(vars(extension)[it]) for it in KERNELS if it in vars(extension)):
            return "the script wraps a kernel of Transformer Engine"
        if not self._has_room:
            return f"less than {ROOM_BYTES >> 20} MiB of GPU memory are free"
        if not self._sampled:
            return "no product so far was one of Transformer Engine's that can be checked"
        return ""

    def _is_on(self) -> bool:
        return self._listener.share > 0 and self._has_room and not self.has_failed

    def _plan_checks(self) -> float:
        share = self._listener.share
        # NCCL allocates some of its buffers late, so this looks again at doubling intervals.
        is_due = self._steps_done >= UNCHECKED_STEPS and self._steps_done.bit_count() == 1
        if share and is_due and _EXTENSION in sys.modules:
            was_hoped_for = self._has_room or self._steps_done == UNCHECKED_STEPS
            self._has_room = _room_at_peak() >= ROOM_BYTES
            if was_hoped_for and not self._has_room:
                say(
                    f"This GPU gets no {PRODUCTS.name}, which need {ROOM_BYTES >> 20} MiB to spare."
                )
        if not self._is_on():
            return 0.0
        flops = self._sampled_flops / max(1, self._sampled)
        whole, self._owed = divmod(self._owed + checks_per_step(share, self._per_step, flops), 1)
        return whole

    @contextmanager
    def _checking(self, stride: float) -> Iterator[None]:
        """Count the products of the `with` block, and check one in every `stride`.

        Outside such blocks, the kernels are not wrapped, which saves a microsecond per product.
        """
        before = self._count, self._due, self._stride
        self._count, self._due, self._stride = 0, (1 - self._chance.random()) * stride, stride
        # The bounds are those of NVIDIA's kernels.
        names = {} if torch.version.hip else getattr(sys.modules.get(_EXTENSION), "__dict__", {})
        wrappers = {
            name: self._checked(names[name], read)
            for name, read in KERNELS.items()
            if _is_stock(names.get(name))
        }
        names.update(wrappers)
        try:
            yield
        finally:
            self._count, self._due, self._stride = before
            for name, wrapper in wrappers.items():
                if names[name] is wrapper:
                    names[name] = vars(wrapper)["kernel"]

    def _checked(self, kernel: Any, read: Reader) -> Callable[..., Any]:
        # A step has thousands of products, for which a `Call` would take too long.
        def multiply(*args: Any, **named: Any) -> Any:
            self._count += 1
            if self._count <= self._due or self.has_failed:
                return attributes["kernel"](*args, **named)
            tiles: list[elements.Tile] = []
            with self._failing_alone():
                tiles = self._tiles_of(read, args, named)
            result = attributes["kernel"](*args, **named)
            with self._failing_alone():
                for tile in tiles:
                    self._check(tile, result)
            return result

        # An injected fault takes the place of this attribute, and so comes before the check.
        attributes = vars(multiply)
        attributes["kernel"] = kernel
        return multiply

    def _tiles_of(self, read: Reader, args: Any, named: Any) -> list[elements.Tile]:
        is_recorded = torch.compiler.is_compiling() or torch.cuda.is_current_stream_capturing()
        products = [] if is_recorded else read(args, named, self._choose_experts)
        if products or self._count - self._due >= _MOST_TRIES:
            self._due += self._stride
        if products:
            self._sampled += 1
            self._sampled_flops += products[0].kernel_flops
        return [elements.choose_tile(it, len(products), self._chance) for it in products]

    def _check(self, tile: elements.Tile, result: Any) -> None:
        out = result[0].flatten(0, -2) if tile.product.out is None else tile.product.out
        # cuBLAS may read a bias as if it had the output's type.
        if tile.added is None or tile.added.dtype is out.dtype:
            element = elements.worst_element(tile, out, self._signs)
            self.findings.add(element, tile.product, out.dtype)

    def _choose_experts(self, experts: list[int]) -> list[int]:
        return [self._chance.choice(experts)] if experts and self._stride else experts

    def _report(self, *, waits: bool) -> list[Proof]:
        proofs = []
        with self._failing_alone():
            self.findings.send(self._step)
            proofs = self.findings.proofs(waits=waits)
        for proof in proofs:
            self._listener.report(proof)
        return proofs

    @contextmanager
    def _failing_alone(self) -> Iterator[None]:
        """Keep an error from the job. One that has broken the GPU comes back in its next kernel."""
        try:
            with torch.no_grad():
                yield
        except Exception as error:
            if not self.has_failed:
                say(f"Switched off {PRODUCTS.name} on this GPU, because of {describe(error)}")
            self.has_failed = True


def _is_stock(kernel: object) -> bool:
    """Return whether a kernel is neither wrapped yet nor a script's, which may compute anything."""
    home = getattr(kernel, "__globals__", {}).get("__name__", "")
    return inspect.isbuiltin(kernel) or (home.startswith("everstep.") and home != __name__)


def _room_at_peak() -> int:
    free, _ = torch.cuda.mem_get_info()
    peak = peak_memory(torch.device("cuda"))
    return free if peak is None else free + torch.cuda.memory_reserved() - peak


PRODUCTS: Final = Feature(
    "checks of matrix products",
    without="A GPU that multiplies wrongly is noticed only once that causes a NaN.",
    hooks={Products: {"train_step": Products.train_step}},
)
