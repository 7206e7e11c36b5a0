"""Every worker on a GPU runs the burn-in before it joins."""

import pytest
import torch

from everstep.trainer.burn_in import checks
from everstep.trainer.burn_in.admission import _wrong_matmul
from everstep.trainer.burn_in.findings import BurnInOutcome
from tests.emulator.forking import call

pytestmark = pytest.mark.chaos


def burn_in(multiply):
    torch.cuda.set_device(1)
    # As in a worker.
    torch.use_deterministic_algorithms(True)
    device, dtypes = torch.device("cuda", 1), (torch.bfloat16, torch.float32)
    found = checks.check_device(device, dtypes, checks.LONG, multiply)
    return [each.outcome for each in found]


def test_it_passes_a_healthy_gpu_and_finds_a_wrong_matmul():
    assert call(burn_in, torch.matmul, gpus=2) == [BurnInOutcome.HEALTHY] * 3
    assert call(burn_in, _wrong_matmul, gpus=2) == [
        BurnInOutcome.WRONG,
        BurnInOutcome.WRONG,
        BurnInOutcome.HEALTHY,
    ]
