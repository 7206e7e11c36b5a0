"""While nothing fails, the GPU runs stock Megatron's kernels, plus asynchronous copies.

The checks for wrong results add kernels of their own, but no wait for the GPU and no collective.
Only a job that has Megatron's reruns disabled, and waits for its passes anyway, gets one more vote.
"""

import pytest

from tests.emulator.trace import SYNCHRONIZE
from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.jobs import check_same_bits, run_job
from tests.megatron.support.kernels import NO_CHECKS, launched, pin_before_first_copy
from tests.megatron.support.layouts import LAYOUTS

UNCHECKED = "--no-check-for-nan-in-loss-and-grad"


@pytest.mark.parametrize(
    "name",
    [
        name if name == "one expert-parallel group" else pytest.param(name, marks=pytest.mark.chaos)
        for name in LAYOUTS
    ],
)
def test_an_undisturbed_job_launches_the_same_kernels_and_collectives(stock, tmp_path, name):
    layout = LAYOUTS[name]
    options = {"transformer_engine": layout.transformer_engine, "traces": True}
    setup = {"gpus": layout.ranks, "patches": [pin_before_first_copy], "settings": [NO_CHECKS]}
    job = run_job(tmp_path, SMALL, layout.flags, **setup, **options)
    reference = stock(SMALL, layout.flags, ranks=layout.ranks, **options)
    check_same_bits(job, reference)
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        copies = 0
        for step in theirs.traces:
            with_everstep, more = launched(ours.traces[step] + ours.between[step])
            without, usual = launched(theirs.traces[step] + theirs.between[step])
            assert SYNCHRONIZE in without and any(each.is_collective for each in without)
            assert with_everstep == without
            copies += more - usual
        assert copies > 0
        assert 0 < ours.peak_bytes < 1.01 * theirs.peak_bytes


@pytest.mark.parametrize(
    "more",
    [
        pytest.param("", id="default flags"),
        pytest.param(UNCHECKED, id="no checks for NaNs", marks=pytest.mark.chaos),
        pytest.param(f"{UNCHECKED} --rerun-mode disabled", id="no reruns", marks=pytest.mark.chaos),
    ],
)
def test_the_checks_add_no_wait_and_no_collective(stock, tmp_path, more):
    flags = SMALL, LAYOUTS["one expert-parallel group"].flags, more
    options = {"transformer_engine": True, "traces": True}
    job = run_job(tmp_path, *flags, patches=[pin_before_first_copy], **options)
    reference = stock(*flags, ranks=2, **options)
    check_same_bits(job, reference)
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        for step in theirs.traces:
            assert waits_and_collectives(ours, step) == waits_and_collectives(theirs, step), step


@pytest.mark.chaos
def test_without_reruns_a_job_that_waits_anyway_adds_one_reduction_of_a_flag(stock, tmp_path):
    flags = SMALL, LAYOUTS["one expert-parallel group"].flags, "--rerun-mode disabled"
    options = {"transformer_engine": True, "traces": True}
    job = run_job(tmp_path, *flags, patches=[pin_before_first_copy], **options)
    reference = stock(*flags, ranks=2, **options)
    check_same_bits(job, reference)
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        first, *later = theirs.traces
        assert waits_and_collectives(ours, first) == waits_and_collectives(theirs, first)
        for step in later:
            found, usual = waits_and_collectives(ours, step), waits_and_collectives(theirs, step)
            assert any(
                found == [*usual[:at], SYNCHRONIZE, it, SYNCHRONIZE, *usual[at:]]
                for at, it in enumerate(found[1:])
                if it.writes == ("Int[1]",)
            ), step


def waits_and_collectives(rank, step):
    operators, _ = launched(rank.traces[step] + rank.between[step])
    return [each for each in operators if each == SYNCHRONIZE or each.is_collective]
