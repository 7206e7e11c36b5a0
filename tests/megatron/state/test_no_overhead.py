"""While nothing fails, the GPU runs stock Megatron's kernels, plus asynchronous copies."""

import pytest

from tests.emulator.trace import SYNCHRONIZE
from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.recoveries.test_same_bits_as_stock import LAYOUTS
from tests.megatron.support.jobs import check_same_bits, run_job


def launched(operators):
    """All but the copies to the host on other streams than the default one, which are counted.

    Streams are numbered as a trace first uses them, so only the default one has a fixed number.
    """
    kept = [each for each in operators if not (each.stream and is_copy_to_host(each))]
    unnumbered = [each._replace(stream=each.stream == 0) if each.stream else each for each in kept]
    return unnumbered, len(operators) - len(kept)


def is_copy_to_host(operator):
    return "copy" in operator.name and not operator.writes


def pin_before_first_copy():
    """A patch: a short job has pinned buffers, as a long one has after its first snapshots.

    Until then, the copy thread waits for its pageable copies, and a trace covers all threads.
    """
    from everstep.trainer.megatron_loop.snapshots.pinned_buffers import OF_PROCESS
    from everstep.trainer.megatron_loop.snapshots.snapshots import Snapshots

    def pinned(snapshots, number, plain=Snapshots._slot):
        slot = plain(snapshots, number)
        OF_PROCESS.resume_pinning()
        OF_PROCESS.wait_for_pinning()
        return slot

    Snapshots._slot = pinned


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
    job = run_job(
        tmp_path, SMALL, layout.flags, gpus=layout.ranks, patches=[pin_before_first_copy], **engine
    )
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
