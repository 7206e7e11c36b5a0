"""While nothing fails, the GPU runs stock Megatron's kernels, plus asynchronous copies."""

import pytest

from tests.emulator.trace import SYNCHRONIZE
from tests.gpu.megatron_loop.jobs import check_same_bits, run_job
from tests.gpu.megatron_loop.test_same_bits_as_stock import LAYOUTS
from tests.gpu.stock_megatron.jobs import SMALL


def launched(operators):
    """All but the copies to the host on other streams than the default one, which are counted.

    Streams are numbered as a trace first uses them, so only the default one has a fixed number.
    """
    kept = [each for each in operators if not (each.stream and is_copy_to_host(each))]
    unnumbered = [each._replace(stream=each.stream == 0) if each.stream else each for each in kept]
    return unnumbered, len(operators) - len(kept)


def is_copy_to_host(operator):
    return "copy" in operator.name and not operator.writes


@pytest.mark.parametrize(
    "name",
    [
        name if name == "one expert-parallel group" else pytest.param(name, marks=pytest.mark.chaos)
        for name in LAYOUTS
    ],
)
def test_an_undisturbed_job_launches_the_same_kernels_and_collectives(stock, tmp_path, name):
    layout = LAYOUTS[name]
    engine = {"transformer_engine": layout.transformer_engine}
    job = run_job(tmp_path, SMALL, layout.flags, gpus=layout.ranks, **engine)
    reference = stock(SMALL, layout.flags, ranks=layout.ranks, **engine)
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
