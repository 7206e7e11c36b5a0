"""The burn-in checks of a device: matmuls, memory, and communication with other GPUs.

The quick checks take a second or two. The long checks take up to a minute, and also find a device
that gets one matmul in a thousand wrong. The same code runs on a CPU.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import cycle, islice

import torch

from everstep.trainer.burn_in.findings import BurnInOutcome, Finding
from everstep.trainer.burn_in.matmuls import Multiply, known_matmuls
from everstep.trainer.burn_in.memory import wrong_word

GIGABYTE = 1e9
COPIES = "copies between devices"
SUM = "sum over all devices"


@dataclass(frozen=True, slots=True)
class Thoroughness:
    """The amount of checking in a burn-in.

    It runs `products` matmuls in each dtype, and tests `memory` bytes with `walks` positions of a
    walking bit.
    """

    products: int
    memory: int
    walks: int


QUICK = Thoroughness(products=300, memory=32 << 20, walks=2)
LONG = Thoroughness(products=12_000, memory=512 << 20, walks=8)


def check_device(
    device: torch.device,
    dtypes: Sequence[torch.dtype],
    level: Thoroughness,
    multiply: Multiply = torch.matmul,
) -> Iterator[Finding]:
    """Check the matmuls and the memory of one device."""
    precision = torch.get_float32_matmul_precision()
    # TF32 and other fast substitutes for float32 round by more than the checks tolerate.
    # Setting even the same value would leave a trace in a standby, which later runs the script.
    if precision != "highest":
        torch.set_float32_matmul_precision("highest")
    try:
        for dtype in dtypes:
            yield _check_matmuls(device, dtype, level.products, multiply)
    finally:
        if precision != "highest":
            torch.set_float32_matmul_precision(precision)
    began = time.perf_counter()
    wrong = wrong_word(level.memory, device, level.walks)
    passes = 3 + 2 * level.walks
    speed = passes * level.memory / (time.perf_counter() - began) / GIGABYTE
    detail = wrong or f"{level.memory >> 20} MiB, {passes} patterns, {speed:.1f} GB/s"
    yield _finding("memory", device, wrong, detail, speed)


def _check_matmuls(
    device: torch.device, dtype: torch.dtype, number: int, multiply: Multiply
) -> Finding:
    name = f"products in {str(dtype).removeprefix('torch.')}"
    matmuls = list(known_matmuls(dtype, device))
    began = 0.0
    for index, matmul in enumerate(islice(cycle(matmuls), len(matmuls) + number)):
        if index == len(matmuls):
            # The first round is not timed, because it also loads the libraries.
            began = time.perf_counter()
        if (wrong := matmul.wrong_element(multiply)) is not None:
            return _finding(name, device, wrong, wrong, None)
    speed = number / (time.perf_counter() - began)
    return _finding(name, device, None, f"{number} matmuls, {speed:.0f} per second", speed)


def check_exchange(devices: Sequence[torch.device], size: int) -> Iterator[Finding]:
    """Check copies of `size` bytes between neighboring GPUs, and an all-reduce over all GPUs."""
    if len(devices) < 2 or devices[0].type != "cuda":
        reason = "this node has fewer than two idle GPUs"
        for check in (COPIES, SUM):
            yield Finding(check, "node", BurnInOutcome.NOT_TESTED, reason)
        return
    numbers = torch.arange(size // 8, dtype=torch.float64)
    for source, target in zip(devices, (*devices[1:], devices[0]), strict=True):
        sent = numbers.to(source)
        torch.cuda.synchronize(source)
        began = time.perf_counter()
        received = sent.to(target)
        torch.cuda.synchronize(target)
        speed = size / (time.perf_counter() - began) / GIGABYTE
        wrong = None
        if not torch.equal(received.cpu(), numbers):
            wrong = f"the data that {target} received differs from the data that was sent"
        detail = wrong or f"to {target}, {speed:.1f} GB/s"
        yield _finding(COPIES, source, wrong, detail, speed)
    parts = [numbers.to(device) for device in devices]
    torch.cuda.nccl.all_reduce(parts)
    is_right = all(torch.equal(part.cpu(), len(devices) * numbers) for part in parts)
    outcome = BurnInOutcome.HEALTHY if is_right else BurnInOutcome.WRONG
    yield Finding(SUM, "node", outcome, f"NCCL all-reduce over {len(devices)} GPUs")


def _finding(
    check: str, device: torch.device, wrong: str | None, detail: str, speed: float | None
) -> Finding:
    outcome = BurnInOutcome.HEALTHY if wrong is None else BurnInOutcome.WRONG
    return Finding(check, str(device), outcome, detail, speed)
