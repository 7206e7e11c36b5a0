"""The jobs of the catalog. EVERSTEP_SEED gives each of them another story."""

import os

import pytest

from tests.gpu.sweep.catalog import JOBS
from tests.gpu.sweep.comparison import check
from tests.gpu.sweep.stories import story_of

SEED = int(os.environ.get("EVERSTEP_SEED") or 0)
IN_CI = "schedules from the checkpoint", "float16 that overflows at first", "upcycling"


@pytest.mark.parametrize(
    "name", [pytest.param(it, marks=[] if it in IN_CI else pytest.mark.chaos) for it in JOBS]
)
def test_flags_train_as_under_torchrun(name, tmp_path):
    check(JOBS[name], story_of(JOBS[name], SEED), tmp_path)
