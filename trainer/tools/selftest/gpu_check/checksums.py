"""Tests the checksums of the optimizer's state, and of recomputed activations, on real kernels."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from importlib import import_module
from multiprocessing.connection import Connection

import torch
from torch import Tensor, nn

from everstep.trainer.base.cuda_calls import seconds_between
from everstep.trainer.base.host_copies import marker
from everstep.trainer.features.numerics.recomputation.feature import EQUAL_RUNS
from everstep.trainer.features.numerics.recomputation.runs import Runs
from everstep.trainer.features.numerics.sums.bit_sums import CHUNK, Changes, Flip
from everstep.trainer.features.numerics.sums.feature import OptimizerSums
from everstep.trainer.features.snapshots.training_state.casts import Table
from everstep.trainer.tools.selftest.gpu_check import launchers, remedies
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, needs, promise
from everstep.trainer.tools.selftest.ranks import give

REPEATS = 10


def optimizer_state(session: Session) -> Iterator[Row]:
    """Flip each bit once in large and small tensors, and measure how fast they are summed."""
    chunks = 2 if session.machine.is_emulated else 4000
    rows, rate, of_memory = session.ranks("sums", _flip_bits, 1, chunks)[0]
    yield from rows
    yield session.timed("GB summed per second", rate)
    yield session.timed("the same relative to a copy within the GPU", rate / of_memory)


def _flip_bits(parent: Connection, _rank: int, _size: int, _store: str, chunks: int) -> None:
    sizes = chunks * CHUNK + 3, 1, 77, 8192
    dtypes = torch.float32, torch.bfloat16
    # The shards of the distributed optimizer need not be aligned.
    tensors = [torch.randn(n + 1, device="cuda").to(it)[1:] for it in dtypes for n in sizes]
    sums = OptimizerSums(lambda: tensors)
    sums.renew()

    def check() -> Flip | None:
        summed = sums.again()
        assert summed is not None, "Triton cannot run the kernel; see the log"
        return Changes().flip_in(summed[0].cpu(), *summed[1:], 0)

    is_quiet = check() is None and check() is None
    rate = _rate(sums.renew, sum(it.nbytes for it in tensors))
    source, target = (torch.zeros_like(tensors[0]) for _ in range(2))
    of_memory = _rate(lambda: target.copy_(source), 2 * source.nbytes)
    chance = random.Random(0)
    flips = [(dtype, bit) for dtype in dtypes for bit in range(8 * dtype.itemsize)]
    found = 0
    for dtype, bit in flips:
        tensor = chance.choice([it for it in tensors if it.dtype == dtype])
        byte = chance.randrange(len(tensor)) * tensor.itemsize + bit // 8
        tensor.data.view(torch.uint8)[byte] ^= 1 << bit % 8
        found += check() == Flip(dtype, bit)
    rows = [
        promise("unchanged tensors keep their sums", is_quiet),
        promise("every flipped bit is found", found == len(flips), f"{found} of {len(flips)}"),
        promise("only an edited weight differs from its master", _finds_edits(tensors[0])),
    ]
    give(parent, (rows, rate, of_memory))


def _finds_edits(values: Tensor) -> bool:
    master = torch.randn_like(values)[1:]
    found = []
    for dtype in torch.bfloat16, torch.float16:
        cast = master.to(dtype)
        table = Table([(master, cast)])
        for _ in range(2):
            table.launch()
            found.append(bool(table.differs))
            cast.view(torch.int16)[-1] ^= 1
    return found == [False, True] * 2


def _rate(launch: Callable[[], object], size: int) -> float:
    """Return the GB per second of a kernel that reads and writes `size` bytes."""
    launch()
    began = marker(is_timed=True)
    for _ in range(REPEATS):
        launch()
    return REPEATS * size / seconds_between(began, marker(is_timed=True)) / 1e9


def recomputation(session: Session) -> Iterator[Row]:
    """Run attention and norms without and with gradients, as Megatron's recomputation does."""
    if not launchers.has_engine():
        yield needs("Transformer Engine", remedies.ENGINE)
        return
    length = 16 if session.machine.is_emulated else 4096
    yield from session.ranks("recomputation", _run_twice, 1, length)[0]


def _run_twice(parent: Connection, _rank: int, _size: int, _store: str, length: int) -> None:
    engine = import_module("transformer_engine.pytorch")
    pieces: dict[str, tuple[nn.Module, list[tuple[int, ...]]]] = {
        "attention": (engine.DotProductAttention(8, 128), [(length, 1, 8, 128)] * 3),
        "RMSNorm": (engine.RMSNorm(1024, params_dtype=torch.bfloat16), [(length, 1, 1024)]),
        "LayerNorm": (engine.LayerNorm(1024, params_dtype=torch.bfloat16), [(length, 1, 1024)]),
    }
    rows = []
    for name, (module, shapes) in pieces.items():
        equal = 0
        for _ in range(EQUAL_RUNS):
            inputs = [torch.randn(it, device="cuda", dtype=torch.bfloat16) for it in shapes]
            equal += _is_repeated(module, inputs)
        # A job leaves kernels alone that always vary. Those that rarely do could blame a GPU.
        figure = f"the same bits in {equal} of {EQUAL_RUNS} runs"
        rows.append(promise(f"{name} repeats always or never", equal in (0, EQUAL_RUNS), figure))
    give(parent, rows)


def _is_repeated(module: nn.Module, inputs: list[Tensor]) -> bool:
    runs = Runs()
    with module.register_forward_hook(runs, with_kwargs=True):
        with torch.no_grad():
            module(*inputs)
        module(*(it.clone().requires_grad_() for it in inputs))
    first, second = runs.found
    return first.inputs.equal(second.inputs) and first.output.equal(second.output)
