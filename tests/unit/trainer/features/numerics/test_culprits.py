"""Checksums name the GPU that was wrong first, and never a healthy one."""

from math import inf, nan

import pytest
import torch

from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.features.numerics.culprits import (
    OTHER_MASKS,
    Sender,
    Sign,
    blame,
    of_whole_groups,
)
from everstep.trainer.features.numerics.judging.culprit import FirstWrong
from everstep.trainer.features.numerics.traces import (
    PIECE,
    Pass,
    PassId,
    Summer,
    first_difference,
    first_overflow,
)

SUMMER = Summer("cpu")
VALUES, NOISE = torch.randn(2, 5000, generator=torch.Generator().manual_seed(0))
GPUS = tuple(Member(DeviceId(0, index), 0) for index in range(4))
ROUNDING = 0.02
NOTHING, RECEIVED, SENT = FirstWrong(None), FirstWrong(0, True), FirstWrong(1)
UNCLEAR = FirstWrong(1, True)


def trace(sent, received=VALUES, microbatch=0):
    tensors = received, sent
    checksums = b"".join(SUMMER.checksum([each]).numpy().tobytes() for each in tensors)
    is_exact = [not each.is_floating_point() for each in tensors]
    return [Pass(PassId(0, microbatch, False), checksums, [True, False], is_exact)]


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        pytest.param(VALUES.bfloat16(), NOTHING, id="rounding"),
        pytest.param(VALUES + 0.1 * NOISE, UNCLEAR, id="small error"),
        pytest.param(-VALUES, SENT, id="sign"),
        pytest.param(VALUES.roll(32), SENT, id="same sum and norm"),
        pytest.param(0 * VALUES, SENT, id="zeros"),
        pytest.param(nan * VALUES, SENT, id="nan"),
    ],
)
def test_only_a_large_difference_blames_the_sender(sent, expected):
    assert first_difference(trace(sent), trace(VALUES), ROUNDING) == expected


def test_other_dropout_masks_hide_no_large_error():
    first, second = VALUES * (NOISE < 1.3), VALUES * (NOISE > -1.3)
    assert first_difference(trace(first), trace(second), OTHER_MASKS) == NOTHING
    assert first_difference(trace(10 * first), trace(second), OTHER_MASKS) == SENT


def test_one_other_token_excuses_the_sender():
    tokens = torch.arange(5000)
    assert first_difference(trace(NOISE, tokens.clamp(1)), trace(VALUES, tokens), 1.0) == RECEIVED


def test_different_microbatches_are_not_compared():
    assert first_difference(trace(NOISE), trace(VALUES, microbatch=1), ROUNDING) == NOTHING


@pytest.mark.parametrize("value", [nan, inf, 1e15])
def test_one_bad_element_shows_on_its_sender_and_excuses_its_receiver(value):
    message = torch.ones(PIECE + 5)
    message[-1] = value
    assert first_overflow(trace(message)) == SENT
    assert first_overflow(trace(nan * VALUES, message)) == RECEIVED


def sign(rank, number, is_foreign=False, tensors=50, passes=2):
    """At TP2 x PP2."""
    sender = Sender(str(GPUS[rank].device), Coordinate(0, rank // 2, rank), 4, tensors)
    return Sign(sender, FirstWrong(number, is_foreign), 0, passes)


def test_the_earliest_sign_of_a_trace_counts():
    signs = [sign(1, 30, True), sign(1, 4), sign(1, None), sign(0, 5, True), sign(2, 1, True)]
    assert blame(signs, GPUS).members == (GPUS[1],)


@pytest.mark.parametrize(
    ("signs", "why"),
    [
        ([sign(0, None)], "nothing wrong"),
        ([sign(0, 4), sign(1, 4)], "no rank was clearly the first"),
        ([sign(0, 4), sign(2, 9)], "no rank was clearly the first"),
        ([sign(0, 3, True), sign(1, 4)], "no rank was clearly the first"),
        ([sign(0, 4), sign(1, 5, tensors=52)], "different collectives"),
    ],
)
def test_unclear_evidence_keeps_all_suspects_and_says_why(signs, why):
    found = blame(signs, GPUS)
    assert found.members == GPUS and why in found.evidence


def test_a_replica_counts_only_if_all_of_its_traces_were_read():
    others, half = [sign(rank, 5) for rank in range(3)], sign(3, 4, passes=1)
    assert of_whole_groups(others) == of_whole_groups([*others, half]) == []
    assert len(of_whole_groups([*others, half, half])) == 5
