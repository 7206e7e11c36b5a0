"""Traces are read in both formats, refused with their line, and resampled with their bursts."""

import json
from collections import Counter, defaultdict

import pytest
from numpy.random import default_rng

from everstep.trainer.tools.simulation.failure_traces.reader import decode_trace, read_trace
from everstep.trainer.tools.simulation.failures import DAY, Outage, Scope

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
        (HEADER + "a,5,2", "line 2: The outage ends at '2', before its start at '5'"),
        (HEADER + "a,-1,2", "line 2: .* at least 0"),
        (HEADER + "a,nan,2", "line 2: The time 'nan'"),
        (HEADER + "a", "line 2: The time ''"),
        (HEADER + "a,1,2,rack", "line 2: The scope 'rack' is not one of gpu, node"),
        (HEADER + "a,1,2\nb,1,2\nc,1,2", "failures on 3 nodes.*--trace-nodes"),
        (HEADER + "a,1,20", "until day 20, but --trace-days"),
        ("Outages\n\nnode;start_day\na;1", "line 3: .*lacks end_day"),
        (HEADER + "a,01/02/2024,", "line 2: .*ambiguous.*day first or the month first"),
        (HEADER + "a,13/02/2024,\nb,02/14/2024,", "line 3: .*month first, but earlier"),
        (HEADER + 'a,1,"1,234"', "line 2: .*ambiguous.*decimal comma"),
        (HEADER + "a,1,2024-01-31", "line 2: .*mix day numbers and dates"),
        (HEADER + "a,2024-01-30T01:00Z,2024-01-31", "line 2: .*no time zone"),
        (HEADER + "a,45352,45353", "line 2: .*date stored as a number"),
        (HEADER + "a,1,2\na,3,4\n,4,6", "line 4: .*row of totals"),
        (HEADER + 'a,1,2,gpu,"fan\nb,3,4', "line 2: A quote .* never closed"),
        ("node,start_day,end_day\na,0,5,2,25", "line 2: This row has 5 cells"),
        ("/* a\nb */\n[\n7]", "line 4: An event needs"),
        (events(("a", 1, "start", "GPU"))[:-1], "line 10: This is not JSON"),
        (HEADER + ",1,2\n,3,4", "line 2: The column node is empty"),
        (HEADER + "#REF!,#REF!,#REF!", "line 2: The time '#REF!'"),
        ("node,start_day,end_day,Kind\na,1,2,GPU\nb,2,3,node", "line 1: The column 'Kind'"),
        ("[]", "has no failures"),
        ('{"events": []}', "line 1: .*A JSON trace must be an array"),
        ('[\n{"node_id": "a"}]', "line 2: An event needs node_id, event_time"),
        ("[\n\n7]", "line 3: An event needs"),
        (events(("a", 1, "start", "GPU"))[:-9], "line 7: This is not JSON"),
        (
            events(("a", 1, "start", "GPU"), ("b", 2, "end", "GPU")),
            "line 10: .*'b' at 2 follows no fault_start",
        ),
        (
            events(("a", 3, "start", "GPU"), ("a", 2, "end", "GPU")),
            "line 10: .*follows no fault_start",
        ),
    ],
)
def test_a_bad_trace_is_refused_with_its_line(text, words):
    with pytest.raises(ValueError, match=f"^mine.*{words}"):
        read_trace(text, "mine", 2, 10)


EVENTS = events(("a", 0.5, "start", "GPU"), ("a", 2.125, "end", "GPU"))


@pytest.mark.parametrize(
    "text",
    [
        "sep=;\rNode;Start Day;End Day;Scope (optional)\r;days;days;\ra;0,5;2,125; GPU \r;;;",
        "[Draft] Outages, 2024\n\nscope\tend_day\tstart_day\thost\ngpu\t2.125\t0.5\ta",
        HEADER + "# checked\na,0.5,2.125,gpu\n" + HEADER + "Total:,0.5,2.125,",
        "node,start_day,end_day,scope,start_date,Scope\na,0.5,2.125,gpu,2024-01-01,rack",
        HEADER + "a,2024-02-28 12:00 UTC,2024-03-01T05:00+02:00,gpu",
        HEADER + "a,28/02/2024 12:00,01/03/2024 03:00,gpu",
        HEADER + "a,2/28/24 12:00 PM,3/1/24 3:00 AM,gpu",
        HEADER + "a,01.03.2024 12:00,03.03.2024 03:00,gpu",
        HEADER + 'a,28 Feb 2024 12:00,"March 1, 2024, 3:00",gpu',
        "// [exported]\n" + EVENTS.replace('"GPU"', '"gpu ", "url": "file://a#b",'),
        f"```json\n{EVENTS.upper()}\n```",
        "\n".join(json.dumps(event) for event in reversed(json.loads(EVENTS))),
        "\n".join(json.dumps([event]) for event in json.loads(EVENTS)),
        events(("a", "2024-01-01T12:00", "start", "GPU"), ("a ", "2024-01-03 3:00", "end", "GPU")),
    ],
)
def test_ordinary_ways_to_write_a_trace_give_the_same_outage(text):
    assert read_trace(text, "trace", 1).recorded == (Outage(DAY / 2, 0, Scope.GPU, 1.625 * DAY),)


def test_a_point_before_three_digits_is_a_decimal_point():
    assert read_trace(HEADER + "a,1.125,2.250", "trace", 1).seconds == 2.25 * DAY


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_node_names_stay_distinct_in_any_encoding(encoding):
    text = decode_trace((HEADER + "ä,1,2\nö,2,3\nä ,3,4").encode(encoding), "trace")
    assert [each.node for each in read_trace(text, "trace", 2).recorded] == [0, 1, 0]


def test_a_workbook_is_refused_with_the_remedy():
    with pytest.raises(ValueError, match="Save it as CSV"):
        decode_trace(b"PK\x03\x04", "trace.xlsx")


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
