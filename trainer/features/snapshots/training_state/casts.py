"""Finds out whether the model's 16-bit weights are still the casts of their float32 masters.

A snapshot then needs only the masters. One kernel compares all weights by their addresses, so the
training thread reads no tensor. The snapshot's thread confirms the addresses before it believes it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

import torch
from torch import Tensor

from everstep.elastic.run_files.output import say
from everstep.trainer.base.errors import describe
from everstep.trainer.base.host_copies import HostCopies, stream_for, table_on
from everstep.trainer.features.metrics.gpu_usage.gpu_metrics import unmappings
from everstep.trainer.script.tracebacks import is_device_error

CHUNK: Final = 1 << 16
"""The most weights that one of the kernel's programs compares."""
_HALVES: Final = torch.bfloat16, torch.float16

Pair = tuple[Tensor, Tensor]
"""Flat views of some master weights, and of the model's weights that are cast from them."""


class Table:
    """The addresses of `pairs`, by chunks. It keeps their memory from being freed."""

    def __init__(self, pairs: Sequence[Pair]) -> None:
        self.pairs = pairs
        rows: defaultdict[torch.dtype, list[tuple[int, int, int]]] = defaultdict(list)
        for master, cast in pairs:
            if master.dtype != torch.float32 or cast.dtype not in _HALVES:
                raise TypeError(f"{cast.dtype} weights have {master.dtype} masters")
            if not master.device == cast.device == pairs[0][0].device:
                raise TypeError(f"weights on {cast.device} have masters on {master.device}")
            first, second, count = master.data_ptr(), cast.data_ptr(), master.numel()
            rows[cast.dtype] += (
                (first + 4 * start, second + 2 * start, min(CHUNK, count - start))
                for start in range(0, count, CHUNK)
            )
        device = pairs[0][0].device
        self._rows = {dtype: table_on(device.type, it) for dtype, it in rows.items()}
        self.differs = torch.zeros(1, dtype=torch.int32, device=device)
        """Whether any launch has found a difference."""

    def launch(self) -> None:
        """Compare the pairs on the current stream."""
        from everstep.trainer.features.snapshots.training_state import casts_kernel

        for dtype, rows in self._rows.items():
            casts_kernel.launch(rows, self.differs, dtype)


class Comparison:
    """The comparisons of `pairs`, which are views that stay valid while `places` is the same."""

    def __init__(self, pairs: Callable[[], list[Pair]], places: Callable[[], list[int]]) -> None:
        self._pairs = pairs
        self._places = places
        self._table: Table | None = None
        self._places_of_table: list[int] | None = None
        self._unmappings: int | None = None
        self._launched: tuple[list[int] | None, Callable[[], bool]] | None = None

    def launch(self) -> None:
        """Begin to compare the weights as they are now, in the training thread."""
        count = unmappings()
        # A script may free even the memory of a tensor that has views.
        is_mapped = count is not None and count == self._unmappings
        self._unmappings = count
        known = self._places_of_table
        if (places := known if is_mapped and known else self._places()) != known:
            self._table = None
        self._places_of_table = places
        self._table, result = self._compare(self._table)
        self._launched = places, result

    def has_found_edit(self, places: list[int]) -> bool:
        """Wait for the comparison of the weights that are at `places` now, on a later stream."""
        if self._launched is None:
            return False
        compared, result = self._launched
        differs = result()
        if compared == places:
            return differs
        # The kernel has read the memory in which the weights used to be.
        self._places_of_table = None
        _table, result = self._compare(None)
        return result()

    def _compare(self, table: Table | None) -> tuple[Table | None, Callable[[], bool]]:
        try:
            if table is None and (pairs := self._pairs()):
                table = Table(pairs)
            if table is None:
                return None, lambda: False
            table.launch()
        except Exception as error:
            if is_device_error(error):
                raise
            say(
                "Snapshots also hold the model's own weights from now on, because comparing them "
                f"with their masters has raised {describe(error)}"
            )
            return None, lambda: True
        copies = HostCopies({"differs": table.differs}, stream_for("small state"))
        return table, lambda: bool(copies.result()["differs"])
