"""Microbatches, their groups and their kept state, compared with megatron-core's tables."""

from types import SimpleNamespace

from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.ntp.uneven.layout.micro_batches import (
    arrivals,
    group_size,
    in_flight,
    micro_batch_sizes,
    most_in_flight,
)


@given(st.integers(0, 40), st.integers(1, 12), st.integers(2, 8), st.integers(1, 3))
def test_microbatches_are_alike_but_for_the_last(samples, most, stages, chunks):
    sizes = micro_batch_sizes(samples, most, stages, chunks)
    assert sum(sizes) == samples and all(1 <= size <= most for size in sizes)
    if chunks == 1:
        assert set(sizes[:-1]) <= {most}
    else:
        assert len(set(sizes[:-1])) <= 1 and len(sizes) >= min(samples, stages)


def test_one_more_microbatch_keeps_little_more():
    assert [group_size(count, 8) for count in (3, 32, 33, 23)] == [8, 8, 11, 12]
    assert [in_flight(count, 8, 5) for count in (3, 32, 33)] == [3, 9.4, 11.8]
    assert most_in_flight(10_000, 8, 5) >= in_flight(15, 8, 5) == 15


@settings(deadline=None)
@given(st.integers(0, 60), st.integers(2, 8), st.integers(2, 5))
def test_order_and_activations_are_those_of_the_schedule(more, stages, chunks):
    from megatron.core.pipeline_parallel import schedules

    count = stages + more
    group = group_size(count, stages)
    table = schedules.get_schedule_table(count, chunks, group)
    assert arrivals(range(count), group, chunks) == [number for number, _ in table]
    assert arrivals(range(count), group, chunks - 1) == [number for number, chunk in table if chunk]
    first = SimpleNamespace(size=lambda: stages, rank=lambda: 0)
    link = SimpleNamespace(pp_group=first, virtual_pipeline_model_parallel_size=chunks)
    warmup = schedules.get_pp_rank_microbatches(count, chunks, group, p2p_communicator=link)[2]
    assert in_flight(count, stages, chunks) == min(warmup + 1, len(table)) / chunks
