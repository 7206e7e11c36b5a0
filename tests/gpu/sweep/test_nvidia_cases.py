"""NVIDIA's functional tests, from the checkout in MEGATRON_LM, which must be on the path too."""

from pathlib import Path

import pytest

from tests.gpu.sweep.comparison import CHECKOUT, PATH, check
from tests.gpu.sweep.nvidia_cases import jobs_of, why_not

JOBS = jobs_of(Path(CHECKOUT)) if CHECKOUT in PATH else {}


@pytest.mark.chaos
@pytest.mark.parametrize("names", JOBS, ids=lambda names: names.split()[0])
def test_a_case_survives_a_kill_with_torchruns_bits(names, tmp_path):
    if why := why_not(JOBS[names]):
        pytest.skip(why)
    check(JOBS[names], "kill", tmp_path)
