"""What everstep reads from a Megatron's source about --iterations-to-skip."""

from argparse import Namespace

import pytest

from everstep.trainer.features.steps import skips

FROM_ZERO = "if iteration in args.iterations_to_skip:\n    skip()\n"


@pytest.fixture(autouse=True)
def with_dummy_train_step(monkeypatch):
    monkeypatch.setattr(skips.Name, "missing", lambda _: "")


@pytest.mark.parametrize(
    ("source", "first"),
    [
        (FROM_ZERO, 0),
        ("if (iteration + 1) in cfg.train.iterations_to_skip:", 1),
        ("if state.step not in cfg.train.iterations_to_skip:", 0),
        ("if (state.step + 1) not in cfg.train.iterations_to_skip:", 1),
    ],
)
def test_the_source_tells_the_number_of_the_first_iteration(monkeypatch, source, first):
    monkeypatch.setattr(skips, "_loop_source", lambda: source)
    assert skips.counts_from() == first
    assert not skips.why_no_skips(Namespace(overlap_param_gather=False))


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("train_step()", "lacks --iterations-to-skip"),
        (FROM_ZERO, "breaks --overlap-param-gather"),
        (f"{FROM_ZERO}    start_iteration = 1", "--perform-rl-step forms its batches"),
    ],
)
def test_a_job_that_cannot_skip_gets_the_reason(monkeypatch, source, reason):
    monkeypatch.setattr(skips, "_loop_source", lambda: source)
    assert reason in skips.why_no_skips(Namespace(overlap_param_gather=True, perform_rl_step=True))
