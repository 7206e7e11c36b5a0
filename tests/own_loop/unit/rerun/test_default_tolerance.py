"""Without `rerun.tolerance`, reruns on GPUs are deterministic, so a small error is traced too."""

from unittest.mock import patch

import pytest
import torch
from test_tolerance_of_reruns import (
    FAULTY,
    GROUPS,
    MEMBERS,
    NOISY,
    PLACES,
    PLAN,
    RIGHT,
    SPIKE,
    WRONG,
    findings,  # noqa: F401
)

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import Diagnosis
from everstep.trainer.own_loop.rerun.runtime import Reruns


@pytest.mark.parametrize(("dtype", "tolerance", "noise"), [(torch.bfloat16, None, 0.0)])
@pytest.mark.parametrize(("has_user_code", "blamed"), [(False, [FAULTY]), (True, [NOISY, FAULTY])])
def test_a_persistent_error_within_the_tolerance(findings, has_user_code, blamed):  # noqa: F811
    def scenario(rank):
        place, gpu = PLACES[rank.number], torch.device("cuda")
        rank.reruns = Reruns(RerunConfig(), 1, 0.09, PLAN, place, GROUPS, gpu, rank.sums)
        rank.reruns._device = torch.device("cpu")
        for run in range(3):
            rank.run(1.02)
            with rank.reruns.kernels(has_user_code):
                if run < 2:
                    rank.judge(SPIKE)
        return rank.reruns.compare((WRONG, RIGHT))

    with patch("torch.use_deterministic_algorithms") as switch:
        assert findings(scenario) == (Diagnosis.PERSISTENT, tuple(MEMBERS[n] for n in blamed))
    # Each rank switches them on and off again for its two reruns.
    assert sorted(each.args[0] for each in switch.call_args_list) == [False] * 8 + [True] * 8
    switch.assert_any_call(True, warn_only=has_user_code)
