"""Times training steps during a checkpoint save, and the same number of steps without a save.

The ranks train `benchmarks.lib.bare_model` and save with everstep's saver, as its workers do. The
copy overlaps forward and backward, and the update waits for it. Each save is finalized, as in a
job. A save lasts some number of steps, and as many steps without a save follow. So other load on
the machine affects both alike.

Writers share the cores with training here, which slows the steps in any case. That unavoidable cost
is estimated from the CPU time of a minimal save: a copy of the shard, its checksum, and a plain
write. With enough cores it would not slow training. `sleep_seconds` simulates idle cores: the
writers sleep for that long instead of writing.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from xxhash import xxh3_64

from benchmarks.lib.bare_model import BareModel, layout_of, new_groups
from benchmarks.lib.rank_saver import WRITER_SECONDS, RankSaver, shard_of
from benchmarks.lib.turns import processor_seconds
from everstep.elastic.protocol.messages import Finalized, ShardWritten
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.checkpoint.saved_job import SlotState
from everstep.trainer.own_loop.checkpoint.staging import new_memory
from everstep.trainer.own_loop.checkpoint.writer import WriteManifest, Writer, WriteShard, Written
from everstep.trainer.selftest.ranks import give
from everstep.trainer.weights.own_loop.chunk_file import StateChunk

WARM_UP_STEPS = 3
TIMEOUT = timedelta(minutes=5)


@dataclass(frozen=True, slots=True)
class Round:
    """One rank's seconds for `steps` steps during a save (`saving`), and without one (`calm`).

    `written` is the CPU time of the rank's writer.
    """

    steps: int
    saving: float
    calm: float
    written: float


@dataclass(frozen=True, slots=True)
class Rounds:
    """One rank's rounds. `least` is the CPU time of a minimal save of its checkpoint shard."""

    rounds: list[Round]
    least: float


def by_round(ranks: Sequence[Rounds]) -> list[tuple[Round, ...]]:
    """Regroup the ranks' results by round."""
    return list(zip(*(rank.rounds for rank in ranks), strict=True))


def step_beside_saves(
    connection: Connection,
    rank: int,
    size: int,
    _address: str,
    payload: str,
    rounds: int,
    seconds: float,
    sleep_seconds: float | None,
) -> None:
    """Train and save on one rank, and report its `Rounds`. No round starts after `seconds`."""
    deadline = time.monotonic() + seconds
    config = RunConfig.model_validate_json(payload)
    # The writer must be forked before this process has threads.
    writer = Writer(new_memory(), WRITER_SECONDS)
    carry_out = writer.carry_out if sleep_seconds is None else partial(_sleep, sleep_seconds)
    with patch.object(writer, "carry_out", carry_out):
        store = dist.FileStore(str(Path(config.checkpoint.location) / "store"), size)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
        layout, parallel = layout_of(config), config.parallel
        slot = layout.slots()[rank]
        tensor_group, data_group = new_groups(parallel.tensor, parallel.replicas, slot, TIMEOUT)
        model = BareModel(config, slot, tensor_group)
        state = SlotState(model.state.shards, model.state.persistent)
        saver = RankSaver(config, layout, slot, state, writer)
        training = _Training(model, data_group, saver, writer.pid or 0)
        training.step_until(lambda: training.step >= WARM_UP_STEPS)
        # The first save, after which all memory has been used, counts as warm-up too.
        training.measure(0)
        measured = [training.measure(1)]
        while len(measured) < rounds and training.all_find(time.monotonic() < deadline):
            measured.append(training.measure(len(measured) + 1))
    share = shard_of(config, layout, slot, state)
    least = _least_seconds(share, Path(config.checkpoint.location) / f"least{rank}")
    give(connection, Rounds(measured, least))


def _sleep(seconds: float, order: WriteShard | WriteManifest, _timeout_seconds: float) -> Written:
    """Replace `Writer.carry_out` with a sleep."""
    if isinstance(order, WriteShard):
        time.sleep(seconds)
    return Written(0)


class _Training:
    """The training of one rank, and its saver, whose writer is the process `writer`."""

    def __init__(
        self, model: BareModel, data_group: dist.ProcessGroup, saver: RankSaver, writer: int
    ) -> None:
        self.step = 0
        self._model, self._data_group = model, data_group
        self._saver = saver
        self._writer = writer

    def measure(self, number: int) -> Round:
        """Time the steps during one save, and then as many steps without a save."""
        first, used, began = self.step, processor_seconds(self._writer), time.perf_counter()
        self._save(number)
        saved, written = time.perf_counter(), processor_seconds(self._writer) - used
        steps, last = self.step - first, 2 * self.step - first
        self.step_until(lambda: self.step >= last)
        return Round(steps, saved - began, time.perf_counter() - saved, written)

    def step_until(self, is_over: Callable[[], bool]) -> None:
        """Train until `is_over` is true on all ranks, which vote after each step."""
        while True:
            self._model.compute_gradients(self.step)
            dist.all_reduce(self._model.gradients, group=self._data_group)
            self._saver.wait_for_copy()
            self._model.apply_gradients(self.step)
            self.step += 1
            if self.all_find(is_over()):
                return

    def all_find(self, condition: bool) -> bool:
        """Return whether `condition` is true on all ranks."""
        others = torch.tensor(float(not condition))
        dist.all_reduce(others)
        return not others

    def _save(self, number: int) -> None:
        self._saver.begin(number)
        self.step_until(lambda: self._saver.has_report)
        self._saver.expect(ShardWritten)
        finalizes = dist.get_rank() == 0
        if finalizes:
            self._saver.finalize(number)
        self.step_until(lambda: not finalizes or self._saver.has_report)
        if finalizes:
            self._saver.expect(Finalized)


def _least_seconds(share: tuple[StateChunk, ...], path: Path) -> float:
    """Return the CPU time of copying, checksumming and writing a checkpoint shard."""
    used = [chunk.values.clone() for chunk in share]
    began = time.process_time()
    with path.open("wb", buffering=0) as file:
        checksum = xxh3_64()
        for copy, chunk in zip(used, share, strict=True):
            data = copy.copy_(chunk.values).numpy().data
            checksum.update(data)
            file.write(data)
        os.fsync(file.fileno())
    return time.process_time() - began
