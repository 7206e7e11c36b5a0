"""NVIDIA's functional tests, from the checkout in MEGATRON_LM, which must be on the path too."""

from pathlib import Path

import pytest

from tests.gpu.sweep.comparison import CHECKOUT, PATH, TorchrunFails, check
from tests.gpu.sweep.nvidia_cases import jobs_of

pytestmark = [
    pytest.mark.chaos,
    pytest.mark.skipif(CHECKOUT not in PATH, reason="Run: make chaos-nvidia-cases"),
]
JOBS = jobs_of(Path(CHECKOUT)) if CHECKOUT in PATH else {}
skipped = []


@pytest.mark.parametrize("names", JOBS, ids=lambda names: names.split()[0])
def test_a_case_survives_a_kill_with_torchruns_bits(names, tmp_path):
    try:
        check(JOBS[names], "kill", tmp_path)
    except TorchrunFails:
        # Some need images, ModelOpt, Muon, or kernels that the emulator lacks.
        skipped.append(names)
        pytest.skip(f"It fails under torchrun too, in {tmp_path}.")


def test_torchrun_runs_at_least_150_cases():
    assert sum(len(names.split()) for names in JOBS if names not in skipped) >= 150
