"""What a device has to pass before it trains: products, memory, and what it exchanges with others.

The quick checks take a second or two, the long ones up to a minute, in which they also find a
device that is wrong once in a thousand products. On a CPU the same code runs on its tensors.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import cycle, islice

import torch

from everstep.trainer.burn_in.findings import Finding, Outcome
from everstep.trainer.burn_in.matmuls import Multiply, known_products
from everstep.trainer.burn_in.memory import wrong_word

GIGABYTE = 1e9
COPIES, SUM = "copies between devices", "sum over all devices"


@dataclass(frozen=True, slots=True)
class Thoroughness:
    """How much is checked: so many `products` of each format, `memory` bytes, and positions of a
    single bit in it."""

    products: int
    memory: int
    walks: int


QUICK = Thoroughness(products=300, memory=32 << 20, walks=2)
LONG = Thoroughness(products=12_000, memory=512 << 20, walks=8)


def check_device(
    device: torch.device,
    dtypes: Sequence[torch.dtype],
    how: Thoroughness,
    multiply: Multiply = torch.matmul,
) -> Iterator[Finding]:
    """Check one device by itself."""
    precision = torch.get_float32_matmul_precision()
    # A faster format in the place of float32 rounds more than a product may be wrong.
    torch.set_float32_matmul_precision("highest")
    try:
        for dtype in dtypes:
            yield _check_products(device, dtype, how.products, multiply)
    finally:
        torch.set_float32_matmul_precision(precision)
    began = time.perf_counter()
    wrong = wrong_word(how.memory, device, how.walks)
    passes = 3 + 2 * how.walks
    speed = passes * how.memory / (time.perf_counter() - began) / GIGABYTE
    detail = wrong or f"{how.memory >> 20} MiB, {passes} patterns, {speed:.1f} GB/s"
    yield _finding("memory", device, wrong, detail, speed)


def _check_products(
    device: torch.device, dtype: torch.dtype, number: int, multiply: Multiply
) -> Finding:
    name = f"products in {str(dtype).removeprefix('torch.')}"
    products = list(known_products(dtype, device))
    began = 0.0
    for place, product in enumerate(islice(cycle(products), len(products) + number)):
        if place == len(products):
            # The first ones also load the libraries.
            began = time.perf_counter()
        if (wrong := product.wrong_element(multiply)) is not None:
            return _finding(name, device, wrong, wrong, None)
    speed = number / (time.perf_counter() - began)
    return _finding(name, device, None, f"{number} products, {speed:.0f} a second", speed)


def check_exchange(devices: Sequence[torch.device], size: int) -> Iterator[Finding]:
    """Check what the devices of a node send each other: copies of `size` bytes between neighbours,
    and a sum over all of them."""
    if len(devices) < 2 or devices[0].type != "cuda":
        reason = "this node has fewer than two accelerators"
        for check in (COPIES, SUM):
            yield Finding(check, "node", Outcome.NOT_TESTED, reason)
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
            wrong = f"{target} did not get what was sent"
        detail = wrong or f"to {target}, {speed:.1f} GB/s"
        yield _finding(COPIES, source, wrong, detail, speed)
    parts = [numbers.to(device) for device in devices]
    torch.cuda.nccl.all_reduce(parts)
    is_right = all(torch.equal(part.cpu(), len(devices) * numbers) for part in parts)
    outcome = Outcome.WELL if is_right else Outcome.WRONG
    yield Finding(SUM, "node", outcome, f"{len(devices)} devices, NCCL")


def _finding(
    check: str, device: torch.device, wrong: str | None, detail: str, speed: float | None
) -> Finding:
    outcome = Outcome.WELL if wrong is None else Outcome.WRONG
    return Finding(check, str(device), outcome, detail, speed)
