"""Count the GPU memory and kernel launches that a rank needs in addition to the model's own.

    python -m benchmarks.device_work

The rank is one of eight of a model with 3 billion parameters. No GPU is needed: the state is on
torch's ``meta`` device, for which everstep takes its GPU code paths. Each operation is compared
with a naive implementation. Then the initial weights are really generated, on one core, which needs
7 GB.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from unittest.mock import patch

import torch
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.counting import Counted
from benchmarks.lib.shapes import ModelShape, atom_counts, tensor_specs
from everstep.ntp.layout import micro_batches
from everstep.ntp.layout.geometry import full_layout
from everstep.ntp.uneven.model import windows
from everstep.ntp.uneven.model.attention import CausalAttention
from everstep.trainer.model.own_loop.provider import definition_of
from everstep.trainer.own_loop.checkpoint.chunk_digest import chunk_digest, chunk_keys
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.selftest.commands import progress

SHAPE = ModelShape(28, 3072, 24, 8, 128, 8192, 32_000, gated=True, bias=False, tied=False)
TARGET_SECONDS = 20


def main() -> None:
    """Count, time and print."""
    torch.set_num_threads(1)
    state = _state("meta")
    table = Table(
        "", "everstep", "naive", "naive method", title=f"{state.shards.total:,} parameters"
    )
    progress("counting")
    digest = partial(digest_weights, state)
    with patch.object(windows, "LAUNCHED", windows.CACHED):
        plain = _counted(digest)
    table.add_row("digest", _counted(digest), plain, "CPU-sized windows")
    draw = partial(initialize, state, 1, 0.02, SHAPE.layers)
    progress("initializing whole tensors, which takes minutes")
    began = time.perf_counter()
    plain = _counted(partial(draw, by_counters=False))
    whole_seconds = time.perf_counter() - began
    table.add_row("initial weights", _counted(draw), plain, "whole tensors, on the host")
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        plain = _counted(_attend)
    table.add_row("attention, 4,096 tokens", _counted(_attend), plain, "stores all scores")
    kept = partial(micro_batches.in_flight, count=33, stages=8, chunks=5)
    with patch.object(micro_batches, "group_size", lambda count, _stages: count):
        plain = str(kept())
    table.add_row("microbatches in flight of 33, PP8 x 5", str(kept()), plain, "in one group")
    progress("initializing with the counter-based generator")
    began = time.perf_counter()
    initialize(_state("cpu"), 1, 0.02, SHAPE.layers)
    seconds = f"{time.perf_counter() - began:.1f} s; target {TARGET_SECONDS}"
    table.add_row(
        "initialization time on one core", seconds, f"{whole_seconds:.0f} s", "whole tensors"
    )
    Console().print(table)


def _state(device: str) -> ShardState:
    layout = full_layout(atom_counts(SHAPE), 8, 1).replicas[0]
    return ShardState(tensor_specs(SHAPE), layout, 0, torch.bfloat16, torch.device(device))


def _counted(work: Callable[[], object]) -> str:
    with Counted() as counted:
        work()
    return f"{counted.peak_bytes / 1e6:,.0f} MB, {counted.launches:,} launches"


def digest_weights(state: ShardState) -> None:
    """Compute the digest of each tensor, without reading it on the host."""
    for placement in state.shards.placements:
        values = state.shards.tensor(state.master, placement)
        chunk_digest(values, chunk_keys(placement.spec, state.shards.atoms(placement.spec), values))


def _attend() -> None:
    given = (torch.ones(4096, 1, heads, 128, requires_grad=True) for heads in (3, 1, 1))
    CausalAttention(definition_of(SHAPE.request).config, 1)(*given, None).sum().backward()


if __name__ == "__main__":
    run_main(main)
