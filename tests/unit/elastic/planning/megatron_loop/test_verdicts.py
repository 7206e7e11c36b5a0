"""The verdict on a recovery, from the result of its repeated step."""

import math

import pytest
from msgspec.structs import replace

from everstep.elastic.planning.megatron.verdicts import Evidence, judge, judge_restore
from everstep.elastic.protocol.recovery_checks import Check, RecoveryKind, Reentry, StepResult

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


def after_attempts(in_place, *in_new_processes, check=GUEST, **options):
    """The last outcomes in place and of the layout. Only the last attempt may continue."""
    verdicts = judge(replace(check, reentry=Reentry(check.kind)), in_place, (), **options)
    latest = {it.kind: it for it in verdicts}
    for evidence in in_new_processes:
        assert verdicts[0].outcome == "retried"
        verdicts = judge(check, evidence, [*latest.values()], **options)
        latest |= {it.kind: it for it in verdicts}
    return f"{latest['in_place'].outcome} {latest[check.kind].outcome}"


def norms(*values, **more):
    return [seen(norm=value, **more) for value in values]


IN_PLACE = {
    "correct": (norms(1), "verified verified"),
    "wrapped twice": (norms(2, 1), "mismatch verified"),
    "wrong layout": (norms(2, 2, 2), "verified mismatch"),
    "both wrong": (norms(4, 2, 2), "mismatch mismatch"),
    "nondeterministic": (norms(1.01, 1.02, 0.99), "not_verified not_verified"),
    "nondeterministic and wrapped twice": (norms(2, 1.02, 0.99), "mismatch not_verified"),
    "dropout": (norms(1.1, why_random="dropout"), "not_verified not_verified"),
    "strong dropout": (norms(2, 2, why_random="dropout"), "verified not_verified"),
    "dropout and wrapped twice": (norms(2.2, 1.1, why_random="dropout"), "mismatch not_verified"),
    "half the batch in place": ([seen(defect="2 of 4"), seen()], "mismatch verified"),
    "half the batch always": (norms(1, 1, defect="2 of 4"), "postponed mismatch"),
}


@pytest.mark.parametrize(("attempts", "expected"), IN_PLACE.values(), ids=IN_PLACE)
def test_new_processes_decide_what_is_to_blame_for_a_difference_in_place(attempts, expected):
    assert after_attempts(*attempts) == expected


def test_a_trusted_script_also_falls_back_to_new_processes():
    assert after_attempts(*norms(2, 1), is_trusted=True) == "mismatch verified"


def test_an_external_loader_does_not_excuse_a_difference_in_place():
    check = Check(RecoveryKind.SAME_LAYOUT, GUEST.known)
    assert (
        after_attempts(seen(norm=1.01, why_random="loader"), seen(), check=check)
        == "mismatch verified"
    )


def test_a_result_from_an_unchecked_recovery_in_place_does_not_count_against_the_layout():
    check = replace(GUEST, is_known_unproven=True)
    assert after_attempts(*norms(2, 0.5), check=check) == "mismatch postponed"


def test_a_wrong_restore_in_place_does_not_count_against_the_layout():
    first = judge_restore(GUEST.kind, "it differs", (), is_in_place=True)
    assert [it.outcome for it in judge(GUEST, seen(), first)] == ["verified", "mismatch"]
    second = judge_restore(GUEST.kind, "it differs", first, is_in_place=False)
    assert [it.outcome for it in second] == ["retried", "postponed"]


def test_unchecked_processes_do_not_verify_themselves():
    assert (
        after_attempts(seen(), check=replace(GUEST, is_known_unproven=True)) == "postponed verified"
    )


def test_a_small_loss_term_that_is_doubled_in_place_shows_in_bfloat16():
    check, wrong = Check(RecoveryKind.SAME_LAYOUT, GUEST.known), seen("bfloat16", 1.001)
    assert after_attempts(wrong, seen("bfloat16"), check=check) == "mismatch verified"
    assert after_attempts(wrong, seen("bfloat16", 0.999), check=check) == "not_verified verified"
