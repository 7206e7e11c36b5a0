"""What the emulator charges a job's process, after a warm-up of the right or the wrong kind."""

import os
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

from everstep.trainer.tools.emulator import start_costs
from tests.emulator.forking import call

COLD = ["data-loader", "set-up", "tp1"]


def train(width=8, layers=2, length=4, dtype=torch.float32, activation=nn.GELU, reads=None):
    blocks = (nn.Linear(width, width, device="cuda", dtype=dtype) for _ in range(layers))
    model = nn.Sequential(*blocks, activation())
    if reads:
        reads.read_bytes()
    model(torch.ones(length, 2, width, device="cuda", dtype=dtype)).sum().backward()
    torch.optim.SGD(model.parameters()).step()


def start(ledger, warm_up, later):
    os.environ[start_costs.LEDGER] = str(ledger)
    start_costs.install()
    torch.cuda.set_device(0)
    if warm_up is not None:
        train(**warm_up)
    start_costs.record("job")
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    train()
    train(**later)


def charges(folder, warm_up=None, later=()):
    call(start, folder / "ledger", warm_up, dict(later))
    lines = map(str.split, Path(folder, "ledger").read_text().splitlines())
    return {name.partition("-of-")[0]: float(seconds) for _, name, seconds in lines}


def in_the_job(charged):
    """The job's charges, besides the first batch, which no warm-up saves."""
    first, *others = [*charged][[*charged].index("job") + 1 :]
    assert (first, charged[first]) == ("first-batch", pytest.approx(4.07, abs=0.01))
    return others


def test_cold_start_pays_the_published_total_once(tmp_path):
    charged = charges(tmp_path, later={"width": 16})
    assert in_the_job(charged) == COLD
    assert sum(charged.values()) == pytest.approx(108)


def test_warm_up_with_the_jobs_shapes_leaves_only_the_data_loader(tmp_path):
    charged = charges(tmp_path, warm_up={}, later={"width": 16})
    assert in_the_job(charged) == ["data-loader"]
    assert sum(charged.values()) == pytest.approx(108)


@pytest.mark.parametrize(
    ("ahead", "later", "paid"),
    [
        pytest.param("a.idx", "a.txt", [], id="all ahead"),
        pytest.param("a.txt", "a.txt", ["data-loader"], id="own data set"),
        pytest.param("a.idx", "a.idx", ["data-loader"], id="tokens again"),
        pytest.param("a.idx", "a-sample_index.npy", ["data-loader"], id="index left"),
    ],
)
def test_warm_up_saves_the_loader_only_if_it_leaves_no_file_to_open(tmp_path, ahead, later, paid):
    for name in ahead, later:
        (tmp_path / name).touch()
    charged = charges(tmp_path, {"reads": tmp_path / ahead}, {"reads": tmp_path / later})
    assert in_the_job(charged) == paid
    assert sum(charged.values()) > 107.9


@pytest.mark.parametrize(
    ("warm_up", "paid"),
    [
        pytest.param({"width": 1}, COLD, id="tiny"),
        pytest.param({"dtype": torch.bfloat16}, COLD, id="dtype"),
        pytest.param({"layers": 1}, ["data-loader", "set-up"], id="shallow"),
        pytest.param({"length": 1}, ["data-loader", "tp1"], id="short"),
        pytest.param({"activation": nn.ReLU}, ["data-loader", "tp1"], id="kernel"),
    ],
)
def test_different_warm_up_pays_again_in_the_job(tmp_path, warm_up, paid):
    assert in_the_job(charges(tmp_path, warm_up)) == paid
