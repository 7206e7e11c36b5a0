"""Each named scenario, under torchrun and under everstep."""

import pytest

from tests.gpu.conformance.catalog import IN_CHAOS, IN_CI
from tests.gpu.conformance.comparison import check


@pytest.mark.parametrize(
    "name", [*IN_CI, *(pytest.param(name, marks=pytest.mark.chaos) for name in IN_CHAOS)]
)
def test_a_scenario_differs_from_torchrun_only_as_intended(name, tmp_path):
    check((IN_CI | IN_CHAOS)[name], tmp_path)
