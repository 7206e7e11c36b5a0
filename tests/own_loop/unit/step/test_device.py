"""A worker's selection of its GPU, with stand-ins for the driver."""

import ctypes
import os
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch

from everstep.health.events import DeviceId
from everstep.trainer.config.file import load
from everstep.trainer.model.megatron_import import may_precede_fork
from everstep.trainer.own_loop.step.device import take_device
from everstep.trainer.selftest.commands import DEMO_CONFIG


def test_what_starts_the_driver_is_found_out_in_another_process(monkeypatch):
    started = []
    driver = SimpleNamespace(cuDeviceGetCount=lambda _count: 0 if started else 3)
    load_library = ctypes.CDLL
    monkeypatch.setattr(
        ctypes,
        "CDLL",
        lambda name, **kwargs: driver if "cuda" in str(name) else load_library(name, **kwargs),
    )
    assert may_precede_fork(lambda: None)
    assert not may_precede_fork(lambda: started.append(True))
    assert not may_precede_fork(lambda: 1 / 0)
    assert not started


@pytest.mark.parametrize(
    ("cards", "setting", "card", "backend", "deterministic"),
    [
        (8, "rerun.tolerance=0", 7, "nccl", True),
        (4, "rerun.tolerance=0.001", 3, "nccl", False),
        (1, "cluster.share_gpus=gloo", 0, "staged", False),
        (2, "cluster.share_gpus=nccl", 1, "nccl", False),
    ],
)
def test_card_backend_and_kernels(cards, setting, card, backend, deterministic, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: cards)
    monkeypatch.setattr(torch.cuda, "set_device", Mock())
    monkeypatch.setattr(torch, "use_deterministic_algorithms", Mock())
    with patch.dict(os.environ):
        taken = take_device(DeviceId(1, 3), load(DEMO_CONFIG, [setting]))
        assert ("NCCL_MULTI_RANK_GPU_ENABLE" in os.environ) == setting.endswith("nccl")
    assert taken == (torch.device("cuda", card), backend)
    torch.cuda.set_device.assert_called_once_with(card)
    assert torch.use_deterministic_algorithms.called == deterministic
