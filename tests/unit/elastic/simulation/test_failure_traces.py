"""Traces are read in both formats, refused with their line, and resampled with their bursts."""

import json
from collections import Counter, defaultdict

import pytest
from numpy.random import default_rng

from everstep.elastic.simulation.failures import DAY, Outage, Scope
from everstep.elastic.simulation.traces import read_trace

HEADER = "node,start_day,end_day,scope\n"


def events(*rows):
    """InfiniteHBD's format, with each event on 8 lines."""
    keys = "node_id", "event_time", "event_type", "fault_type"
    rows = [(node, day, f"fault_{kind}", {"Class": cls}) for node, day, kind, cls in rows]
    return json.dumps([dict(zip(keys, row, strict=True)) for row in rows], indent=1)


def test_both_formats_give_the_same_outages_with_overlaps_and_open_ends():
    as_json = events(
        ("a", 1, "start", "GPU"),
        ("a", 2, "start", "NIC"),
        ("a", 3, "end", "GPU"),
        ("b", 4, "start", "Fan"),
        ("b", 4, "end", "Fan"),
    )
    as_csv = "node,start_day,end_day, Scope \n" + "b,4,4,node\na, 1, 3, gpu\r\n\na,2,,\n"
    expected = (
        Outage(1 * DAY, 0, Scope.GPU, 2 * DAY),
        Outage(2 * DAY, 0, Scope.NODE, 8 * DAY),
        Outage(4 * DAY, 1, Scope.NODE, 0),
    )
    for text in (as_json, as_csv):
        trace = read_trace(text, "trace", 5, 10)
        assert trace.recorded == expected
        assert trace.rate == pytest.approx(1000 * 3 / 5 / 10)
        assert read_trace(text, "trace", 5).seconds == 4 * DAY


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "line 1: The header must be node,start_day,end_day"),
        ("host,from,to\na,1,2", "line 1: The header must be"),
        (HEADER, "has no failures"),
        (HEADER + "a,1,2\nb,monday,3", "line 3: The time 'monday' must be a number of days"),
        (HEADER + "a,5,2", "line 2: The time '2' must be a number of days, and at least 5"),
        (HEADER + "a,-1,2", "line 2: .* at least 0"),
        (HEADER + "a,nan,2", "line 2: The time 'nan'"),
        (HEADER + "a", "line 2: The time ''"),
        (HEADER + "a,1,2,rack", "line 2: The scope 'rack' is not one of gpu, node"),
        (HEADER + "a,1,2\nb,1,2\nc,1,2", "failures on 3 nodes.*--trace-nodes"),
        (HEADER + "a,1,20", "until day 20, but --trace-days"),
        ("[]", "has no failures"),
        ('{"events": []}', "line 1: A JSON trace must be an array"),
        ('[\n{"node_id": "a"}]', "line 2: An event needs node_id, event_time"),
        ("[\n\n7]", "line 3: An event needs"),
        (events(("a", 1, "start", "GPU"))[:-9], "line 7: This is not JSON"),
        (events(("a", 1, "start", "GPU"), ("b", 2, "end", "GPU")), "line 10: .*after such a start"),
        (events(("a", 3, "start", "GPU"), ("a", 2, "end", "GPU")), "line 10: .*at least 3"),
    ],
)
def test_a_bad_trace_is_refused_with_its_line(text, words):
    with pytest.raises(ValueError, match=f"^mine.*{words}"):
        read_trace(text, "mine", 2, 10)


def test_resampling_keeps_the_rate_the_bursts_and_the_nodes_that_fail_again():
    burst, offender = "a,1,2\nb,1,2\nc,1,2\n", "d,4,4.5\nd,5,5.25\n"
    trace = read_trace(HEADER + burst + offender, "trace", 10, 10)
    draws = [list(trace.outages(100, 800, 10 * DAY, default_rng(seed))) for seed in range(2)]
    assert draws[0] != draws[1]
    for outages in draws:
        new = [each for each in outages if each.at >= 0]
        assert len(new) == 10 * 5
        assert Counter(Counter(each.at for each in new).values()) == {3: 10, 1: 20}
        days_out = defaultdict(list)
        for each in new:
            days_out[each.node].append(each.seconds / DAY)
        assert Counter(tuple(sorted(e)) for e in days_out.values()) == {(1,): 30, (0.25, 0.5): 10}
