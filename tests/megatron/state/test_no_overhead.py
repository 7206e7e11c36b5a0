"""While nothing fails, the GPU runs stock Megatron's kernels, plus asynchronous copies."""

import pytest

from tests.emulator.trace import SYNCHRONIZE
from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.jobs import check_same_bits, run_job
from tests.megatron.support.kernels import launched, pin_before_first_copy
from tests.megatron.support.layouts import LAYOUTS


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
    job = run_job(
        tmp_path, SMALL, layout.flags, gpus=layout.ranks, patches=[pin_before_first_copy], **options
    )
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
