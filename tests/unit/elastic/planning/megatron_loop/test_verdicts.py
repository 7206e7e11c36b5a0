"""The verdict on a recovery, from the result of its repeated step."""

import math

import pytest

from everstep.elastic.planning.megatron.verdicts import Evidence, judge
from everstep.elastic.protocol.recovery_checks import Check, RecoveryKind, StepResult

GUEST = Check(RecoveryKind.REDUCED_TP, StepResult(6, 1.0, 1.0, 64), has_other_layout=True)


def seen(precision="float32", loss=1.0, norm=1.0, tokens=64, **more):
    return Evidence(StepResult(6, loss, norm, tokens), precision, **more)


def outcome(first, second=None, check=GUEST, **options):
    verdicts = judge(check, first, (), **options)
    if verdicts[0].outcome == "retried":
        verdicts = judge(check, second or first, verdicts, **options)
    return verdicts[0].outcome


CASES = {
    "rounding": (seen(loss=1 + 1e-7, norm=1 - 1e-6), "verified"),
    "rounding in bfloat16": (seen("bfloat16", 1.0005, 1.005), "verified"),
    "frozen rows in bfloat16": (seen("bfloat16", norm=1.026), "mismatch"),
    "padded logits": (seen(loss=1 + 5e-5), "mismatch"),
    "fewer tokens": (seen(tokens=32), "mismatch"),
    "NaN": (seen(loss=math.nan), "mismatch"),
    "overflow": (seen("float16", norm=math.nan), "postponed"),
    "dropout": (seen(norm=1.1, why_random="dropout"), "not_verified"),
    "dropout that agrees by chance": (seen(why_random="dropout"), "not_verified"),
    "half the batch with dropout": (seen(why_random="dropout", defect="2 of 4"), "mismatch"),
}


@pytest.mark.parametrize(("evidence", "expected"), CASES.values(), ids=CASES)
def test_only_a_difference_that_nothing_explains_is_a_mismatch(evidence, expected):
    assert outcome(evidence) == expected


def test_a_difference_that_does_not_repeat_is_no_mismatch():
    assert outcome(seen(norm=1.1), seen(norm=1.13)) == "not_verified"
    assert outcome(seen(norm=1.1), seen()) == "verified"
    assert outcome(seen(norm=1.1), seen(norm=1.100001)) == "mismatch"


def test_a_trusted_script_continues_after_a_difference():
    assert outcome(seen(norm=1.1), is_trusted=True) == "not_verified"


def test_the_loss_alone_does_not_verify_another_layout():
    check = Check(GUEST.kind, StepResult(6, 1.0, 0.0, 64), has_other_layout=True)
    assert outcome(seen(norm=0.0), check=check) == "not_verified"
