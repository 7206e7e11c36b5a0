"""Which nodes the pair test names, and in how many rounds."""

from itertools import combinations

import pytest

from everstep.health.pair_test import PairResult, PairTest, PairTestOutcome

GOOD = PairResult(1.0)
BROKEN = PairResult(error="timeout")
SLOW = PairResult(10.0)


def run(nodes, result_of, domains=None):
    test = PairTest(range(nodes), domains)
    while test.pairs:
        busy = [node for pair in test.pairs for node in pair]
        assert len(busy) == len(set(busy))
        results = {pair: result_of(set(pair), test) for pair in test.pairs}
        test.record({pair: result for pair, result in results.items() if result})
    return test


@pytest.mark.parametrize("fault", [BROKEN, SLOW])
@pytest.mark.parametrize("nodes", [3, 4, 5, 6, 7, 8, 2047, 2048])
def test_one_bad_node_is_named_in_three_rounds_at_any_size(nodes, fault):
    for bad in {0, 1, nodes // 2, nodes - 1}:
        test = run(nodes, lambda pair, _, bad=bad: fault if bad in pair else GOOD)
        assert test.verdict.bad_nodes.keys() == {bad}
        assert test.rounds <= 2 + nodes % 2


@pytest.mark.parametrize(("nodes", "count"), [(6, 2), (7, 2), (8, 3), (16, 5)])
def test_a_minority_of_bad_nodes_is_no_outage_although_it_fails_most_of_the_first_pairs(
    nodes, count
):
    bad = set(range(count))
    test = run(nodes, lambda pair, _: BROKEN if pair & bad else GOOD)
    assert test.verdict.bad_nodes.keys() == bad


def test_nodes_under_a_switch_without_uplinks_are_named():
    rack = set(range(16, 32))
    test = run(128, lambda pair, _: BROKEN if len(pair & rack) == 1 else GOOD)
    assert test.verdict.bad_nodes.keys() == rack


@pytest.mark.parametrize("nodes", [3, 4, 9])
def test_an_outage_names_nobody(nodes):
    verdict = run(nodes, lambda *_: BROKEN).verdict
    assert (verdict.outcome, verdict.bad_nodes) == (PairTestOutcome.OUTAGE, {})


def test_an_outage_that_begins_in_the_first_round_names_nobody():
    test = run(8, lambda pair, test: BROKEN if test.rounds or 3 in pair else GOOD)
    assert test.verdict.outcome is PairTestOutcome.OUTAGE


def test_a_node_that_fails_only_once_passes():
    test = run(8, lambda pair, test: BROKEN if 3 in pair and not test.rounds else GOOD)
    assert test.verdict.outcome is PairTestOutcome.PASSED


def test_a_node_on_which_the_test_cannot_run_is_not_named():
    verdict = run(8, lambda pair, _: None if 3 in pair else GOOD).verdict
    assert (verdict.outcome, verdict.bad_nodes) == (PairTestOutcome.INCONCLUSIVE, {})


def test_a_node_with_fewer_gpus_may_be_slower():
    test = run(8, lambda pair, _: PairResult(10.0, kind=9) if 3 in pair else GOOD)
    assert test.verdict.outcome is PairTestOutcome.PASSED


def in_racks(racks, fails, fault=BROKEN):
    """`racks` has a letter for each node, and `fails` gets a pair and whether it is on NVLink."""

    def result_of(pair, test):
        is_on_nvlink = len({racks[node] for node in pair}) == 1 and not test.avoids_nvlink
        if fails(pair, is_on_nvlink):
            return fault
        return PairResult(0.1) if is_on_nvlink else GOOD

    return run(len(racks), result_of, dict(enumerate(racks))).verdict


@pytest.mark.parametrize("fault", [BROKEN, SLOW])
@pytest.mark.parametrize("of_nvlink", [False, True])
@pytest.mark.parametrize("racks", ["a" * 16 + "b" * 16, "ab" * 5, "a" * 18 + "b" * 7, "abc" * 4])
def test_a_pass_clears_only_its_own_kind_of_path(racks, of_nvlink, fault):
    assert in_racks(racks, lambda *_: False).outcome is PairTestOutcome.PASSED
    for bad in range(len(racks)):
        verdict = in_racks(racks, lambda pair, on, bad=bad: bad in pair and on == of_nvlink, fault)
        assert verdict.bad_nodes.keys() == {bad}
        assert bad not in verdict.passed


@pytest.mark.parametrize("racks", ["aaaa", "aab", "aabb", "aaab", "aabc", "aaabbb", "a" * 18 + "b"])
def test_a_node_that_reaches_nobody_is_named_in_racks_of_any_size(racks):
    for bad in range(len(racks)):
        assert in_racks(racks, lambda pair, _, bad=bad: bad in pair).bad_nodes.keys() == {bad}


@pytest.mark.parametrize("small", [1, 2, 4])
def test_every_adapter_is_tested_beside_a_small_rack(small):
    racks = "a" * 18 + "b" * small
    assert in_racks(racks, lambda *_: False).outcome is PairTestOutcome.PASSED
    for bad in range(len(racks)):
        verdict = in_racks(racks, lambda pair, on, bad=bad: bad in pair and not on)
        assert verdict.bad_nodes.keys() == {bad}


@pytest.mark.parametrize("size", [2, 4, 7, 14])
@pytest.mark.parametrize("before", [0, 9, 18])
def test_a_smaller_rack_that_is_cut_off_is_named(size, before):
    racks = "a" * before + "b" * size + "a" * (18 - before)
    small = set(range(before, before + size))
    assert in_racks(racks, lambda pair, _: len(pair & small) == 1).bad_nodes.keys() == small
    assert in_racks(racks, lambda pair, _: pair & small).bad_nodes.keys() == small


def test_a_tray_that_reaches_only_its_own_rack_is_named():
    verdict = in_racks("aaaabbbb", lambda pair, _: 1 in pair and max(pair) >= 4)
    assert verdict.bad_nodes.keys() == {1}


def test_a_single_rack_needs_no_network():
    assert in_racks("aaaa", lambda _, on_nvlink: not on_nvlink).outcome is PairTestOutcome.PASSED


def test_working_nvlink_does_not_hide_an_outage_of_the_network():
    assert (
        in_racks("aaaabbbbc", lambda _, on_nvlink: not on_nvlink).outcome is PairTestOutcome.OUTAGE
    )


@pytest.mark.parametrize("size", [3, 4, 7, 17, 18])
def test_a_rack_without_nvlink_is_named(size):
    verdict = in_racks("a" * size + "b" * 18, lambda pair, on: on and max(pair) < size)
    assert verdict.bad_nodes.keys() == set(range(size))


@pytest.mark.parametrize("size", [2, 3, 4, 5, 6])
def test_trays_without_nvlink_do_not_take_their_rack_along(size):
    for bad in map(set, combinations(range(size), size // 2)):
        verdict = in_racks("a" * size + "bbbb", lambda pair, on, bad=bad: on and pair & bad)
        assert verdict.bad_nodes.keys() <= bad


def test_nvlink_that_works_in_no_rack_names_nobody():
    assert not in_racks("aaaabbbb", lambda _, on_nvlink: on_nvlink).bad_nodes
