"""Code that derives its GPU from the global rank gets the GPU that the rank really has."""

import os
import warnings

import torch

from everstep.trainer.base.moved import MOVED
from everstep.trainer.hooks import own_gpu
from tests.emulator.forking import call


def choices_on_gpu_2(*ranks):
    """Be each of these ranks in turn, as a process that is kept would."""
    os.environ.update(LOCAL_RANK="2", LOCAL_WORLD_SIZE="4")
    own_gpu.install()
    os.environ["RANK"] = "5"
    unmoved = int(os.environ["RANK"]) % torch.cuda.device_count()
    assert unmoved == 1
    os.environ[MOVED] = "1"
    found = []
    for rank in ranks:
        os.environ["RANK"] = str(rank)
        count = torch.cuda.device_count()
        assert type(count) is int
        assert rank % torch.cuda.device_count() == rank % 4
        assert [rank % torch.cuda.device_count() for rank in range(8)] == [0, 1, 2, 3] * 2
        default = torch.ones(1, device="cuda")
        chosen = torch.ones(1, device=f"cuda:{rank % torch.cuda.device_count()}")
        with warnings.catch_warnings(record=True, action="always") as warned:
            torch.cuda.set_device(torch.device("cuda", rank % count))
        gpus = {default.device.index, chosen.device.index, torch.cuda.current_device()}
        found.append((gpus, len(warned)))
    return found


def test_a_renumbered_rank_keeps_its_gpu_and_other_arithmetic_is_unchanged():
    assert call(choices_on_gpu_2, 6, 4, 1, gpus=4) == [({2}, 0), ({2}, 1), ({2}, 1)]
