"""The burn-in checks that a device must pass before it trains."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
import torch
from torch import Tensor

from everstep.trainer.burn_in import matmuls
from everstep.trainer.burn_in.checks import LONG, QUICK, check_device, check_exchange
from everstep.trainer.burn_in.findings import BurnInOutcome, Finding, compared
from everstep.trainer.burn_in.matmuls import known_matmuls
from everstep.trainer.burn_in.memory import wrong_word

CPU = torch.device("cpu")
FEW = replace(QUICK, products=8, memory=1 << 12)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_a_device_that_is_right_passes(dtype: torch.dtype) -> None:
    assert {each.outcome for each in check_device(CPU, (dtype,), FEW)} == {BurnInOutcome.HEALTHY}


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.chaos) for seed in range(2, 20))]
)
def test_the_long_check_finds_one_wrong_product_in_a_thousand(seed: int) -> None:
    chance = random.Random(seed)

    def multiply(left: Tensor, right: Tensor) -> Tensor:
        product = left @ right
        if chance.random() < 0.001:
            product[chance.randrange(len(product)), 3] *= 1.5
            product[0, 0] += 1
        return product

    products = replace(LONG, memory=FEW.memory)
    wrong, _ = check_device(CPU, (torch.float32,), products, multiply)
    assert wrong.outcome is BurnInOutcome.WRONG
    assert "row 0, column 0, instead of" in wrong.detail


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_what_is_no_number_is_wrong(value: float) -> None:
    def multiply(left: Tensor, right: Tensor) -> Tensor:
        return (left @ right).fill_(value)

    for product in known_matmuls(torch.float32, CPU):
        assert product.wrong_element(multiply) is not None


def test_the_large_matmul_shows_a_wrong_element_or_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(matmuls, "SHAPES", (matmuls.LARGE,))
    for matmul in known_matmuls(torch.float32, CPU):
        product = matmul.left @ matmul.right
        product[-1, -1] += 1
        # This names the first wrong element, so all others have passed.
        found = matmul.wrong_element(lambda *_, product=product: product)
        assert "in row 4095, column 4095" in str(found)
        for lines in matmul.expected, matmul.expected.T:
            assert not any(torch.equal(lines[0], lines[1 << bit]) for bit in range(12))


@pytest.mark.parametrize("bit", [0, 17, 63])
@pytest.mark.parametrize("is_set", [True, False])
def test_a_bit_that_keeps_its_value_is_found(
    bit: int, is_set: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def copy(words: Tensor, source: Tensor) -> Tensor:
        copied(words, source)
        mask = torch.tensor(1).bitwise_left_shift(bit)
        words[100] = words[100] | mask if is_set else words[100] & ~mask
        return words

    copied = Tensor.copy_
    monkeypatch.setattr(Tensor, "copy_", copy)
    found = wrong_word(1 << 12, CPU, QUICK.walks)
    assert found is not None
    assert found.startswith("word 100 of 512 holds ")


def test_a_node_without_accelerators_exchanges_nothing() -> None:
    assert {each.outcome for each in check_exchange([CPU], 1 << 10)} == {BurnInOutcome.NOT_TESTED}


def products(device: str, speed: float) -> Finding:
    return Finding("products", device, BurnInOutcome.HEALTHY, "", speed)


def test_a_device_that_is_slower_than_its_peers_is_slow() -> None:
    found = compared([products(f"cuda:{n}", 100 - 60 * (n == 2)) for n in range(4)], {})
    assert [each.outcome for each in found] == ["well", "well", "slow", "well"]
    assert "2.5 times slower than its peers" in found[2].detail


def test_a_device_that_was_faster_before_is_slow() -> None:
    before = {"cuda:0 products": [100.0, 101.0, 40.0]}
    (found,) = compared([products("cuda:0", 50)], before)
    assert found.outcome is BurnInOutcome.SLOW
    assert "2.0 times slower than before" in found.detail


def test_the_speed_of_a_cpu_says_nothing() -> None:
    (found,) = compared([products("cpu", 1)], {"cpu products": [100.0]})
    assert found.outcome is BurnInOutcome.HEALTHY
