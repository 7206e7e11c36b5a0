"""The verdict on a recovery, from the result of its repeated step."""

import math
from random import Random

import pytest
from msgspec.structs import replace

from everstep.elastic.planning.verdicts import (
    CheckEvidence,
    ask_for_second_step,
    find_dispute,
    judge,
    judge_restore,
    must_repeat_exactly,
)
from everstep.elastic.protocol.recovery_checks import Check, RecoveryKind, Reentry, StepResult

GUEST = Check(RecoveryKind.REDUCED_TP, StepResult(6, 1.0, 1.0, 64), has_other_layout=True)
SAME = Check(RecoveryKind.SAME_LAYOUT, GUEST.known)


def seen(precision="float32", loss=1.0, norm=1.0, tokens=64, **kwargs):
    return CheckEvidence(StepResult(6, loss, norm, tokens), precision, **kwargs)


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
    "dropout": (seen(norm=1.1, why_other_masks="dropout"), "not_verified"),
    "dropout that agrees by chance": (seen(why_other_masks="dropout"), "not_verified"),
    "any norm with other masks": (seen(norm=9, why_other_masks="dropout"), "not_verified"),
    "no norm with other masks": (seen(norm=math.nan, why_other_masks="dropout"), "mismatch"),
    "a doubled loss with other masks": (seen(loss=2, why_other_masks="dropout"), "mismatch"),
    "another batch": (seen(norm=2, tokens=60, why_other_data="loader"), "not_verified"),
    "half the batch with dropout": (seen(why_other_masks="dropout", defect="2 of 4"), "mismatch"),
}


@pytest.mark.parametrize(("evidence", "expected"), CASES.values(), ids=CASES)
def test_only_a_difference_that_nothing_explains_is_a_mismatch(evidence, expected):
    assert outcome(evidence) == expected


def test_a_difference_that_does_not_repeat_is_no_mismatch():
    assert outcome(seen(norm=1.1), seen(norm=1.13)) == "not_verified"
    assert outcome(seen(norm=1.1), seen()) == "verified"
    assert outcome(seen(norm=1.1), seen(norm=1.100001)) == "mismatch"


@pytest.mark.parametrize(("norm", "expected"), [(1.1, "not_verified"), (1.0, "mismatch")])
def test_new_processes_must_confirm_other_masks_of_graphs(norm, expected):
    check = replace(SAME, reentry=Reentry(SAME.kind, False))
    first = judge(check, seen(norm=1.1, why_other_masks="graphs"), ())
    assert first[0].outcome == "retried"
    layout, in_place = judge(SAME, seen(norm=norm, why_other_masks="graphs"), first)
    assert (layout.outcome, in_place.outcome) == ("not_verified", expected)


@pytest.mark.parametrize(
    ("evidence", "expected"),
    [
        (seen("bfloat16"), "verified"),
        (seen("bfloat16", loss=1.0002), "close"),
        (seen("bfloat16", norm=1.0002), "close"),
        (seen("bfloat16", loss=1.0002, is_deterministic=True), "mismatch"),
        (seen("bfloat16", loss=1 + 1e-7, is_deterministic=True), "close"),
        (seen("bfloat16", norm=1.0002, is_deterministic=True), "close"),
    ],
)
def test_only_equal_values_verify_an_unchanged_layout(evidence, expected):
    assert outcome(evidence, check=SAME) == expected


def test_a_job_stays_deterministic_in_its_layout_once_a_step_has_repeated_exactly():
    assert not must_repeat_exactly(SAME, judge(SAME, seen(norm=1.00001), ()), is_asked=False)
    assert not must_repeat_exactly(SAME, judge(GUEST, seen(), ()), is_asked=False)
    later = judge(SAME, seen(loss=2), judge(SAME, seen(), ()))
    assert must_repeat_exactly(SAME, later, is_asked=False)
    assert must_repeat_exactly(SAME, (), is_asked=True)
    assert not must_repeat_exactly(GUEST, later, is_asked=True)


def test_an_equal_loss_without_a_gradient_norm_may_be_chance():
    check = Check(SAME.kind, seen(norm=0).result)
    (verdict,) = judge(check, seen(norm=0), ())
    assert verdict.outcome == "verified"
    assert not must_repeat_exactly(check, [verdict], is_asked=False)


@pytest.mark.parametrize("excuse", ["why_other_masks", "why_other_data"])
def test_deterministic_kernels_do_not_make_a_random_step_restart_its_ranks(excuse):
    check = Check(SAME.kind, SAME.known, reentry=Reentry(SAME.kind))
    evidence = seen("bfloat16", loss=1.0001, is_deterministic=True, **{excuse: "it is random"})
    assert [it.outcome for it in judge(check, evidence, ())] == ["not_verified", "not_verified"]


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


def norms(*values, **kwargs):
    return [seen(norm=value, **kwargs) for value in values]


def blurred_losses(*values):
    return [seen(loss=value, why_other_masks="dropout") for value in values]


IN_PLACE = {
    "correct": (norms(1), "verified verified"),
    "wrapped twice": (norms(2, 1), "mismatch verified"),
    "wrong layout": (norms(2, 2, 2), "not_verified mismatch"),
    "both wrong": (norms(4, 2, 2), "mismatch mismatch"),
    "nondeterministic": (norms(1.01, 1.02, 0.99), "not_verified not_verified"),
    "nondeterministic and wrapped twice": (norms(2, 1.02, 0.99), "mismatch not_verified"),
    "dropout": (norms(1.1, why_other_masks="dropout"), "not_verified not_verified"),
    "strong dropout": (blurred_losses(2, 2, 0.5), "not_verified not_verified"),
    "dropout and wrong layout": (blurred_losses(2, 2, 2.04), "not_verified mismatch"),
    "dropout and wrapped twice": (blurred_losses(2.2, 1.01), "mismatch not_verified"),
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
        after_attempts(seen(norm=1.01, why_other_data="loader"), seen(), check=check)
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
    assert after_attempts(wrong, seen("bfloat16", 0.999), check=check) == "not_verified close"


def test_a_tiny_loss_term_that_is_doubled_in_place_shows_in_a_deterministic_job():
    wrong, right = (seen("bfloat16", loss, is_deterministic=True) for loss in (1.00001, 1.0))
    assert after_attempts(wrong, right, check=SAME) == "mismatch verified"


def noisy(random, loss_noise, norm_noise, scale=1, **kwargs):
    loss, norm = 3 * random.gauss(1, loss_noise), scale * random.gauss(1, norm_noise)
    return seen("bfloat16", loss, norm, **kwargs)


def share_of_restarts(loss_noise, norm_noise, trials=2000):
    random, restarts = Random(0), 0
    for _ in range(trials):
        before, now = (noisy(random, loss_noise, norm_noise) for _ in range(2))
        check = Check(SAME.kind, before.result, reentry=Reentry(SAME.kind))
        restarts += judge(check, now, ())[0].stops_ranks
    return restarts / trials


@pytest.mark.parametrize("noise", [1e-6, 1e-5, 1e-4])
def test_noisy_kernels_cause_a_restart_in_under_one_percent_of_checks(noise):
    assert share_of_restarts(noise, 30 * noise) < 0.01


def share_of_mismatches(scale, norm_noise, why="dropout", trials=1000):
    random, mismatches = Random(0), 0
    for _ in range(trials):
        check = replace(GUEST, known=noisy(random, 0.01, norm_noise).result)
        attempts = (noisy(random, 0.01, norm_noise, scale, why_other_masks=why) for _ in range(2))
        mismatches += outcome(*attempts, check=check) == "mismatch"
    return mismatches / trials


def test_a_gradient_norm_alone_fails_no_recovery_with_other_masks():
    assert share_of_mismatches(1, 0.05, why="") < 0.01, "no flag shows this dropout"
    assert share_of_mismatches(1, 0.3, "dropout") < 0.01
    assert share_of_mismatches(2, 0.05, "dropout") < 0.01


def twice(check, first, second):
    return judge(check, second, judge(check, first, ()))


def test_two_smaller_layouts_do_not_excuse_each_others_doubled_gradients():
    failed = twice(GUEST, *norms(2, 2))
    fewer = replace(GUEST, kind=RecoveryKind.FEWER_REPLICAS)
    assert judge(fewer, seen(norm=2), failed)[0].outcome == "retried"
    assert judge(SAME, seen(norm=2), failed)[0].outcome == "old_result_suspect"


def test_a_checkpoint_that_only_comes_closer_upholds_a_mismatch_but_is_not_verified():
    check = replace(SAME, kind=RecoveryKind.CHECKPOINT)
    (verdict,) = judge(check, seen(loss=1.01), twice(SAME, seen(loss=2), seen(loss=2)))
    assert verdict.outcome == "not_verified"


def dispute_after(first, second):
    earlier = judge(SAME, first, ())
    return find_dispute(SAME, second, earlier, judge(SAME, second, earlier)[0])


@pytest.mark.parametrize(("noise", "expected"), [(0, "mismatch"), (1e-5, "old_result_suspect")])
def test_a_second_step_may_differ_only_by_the_jobs_own_noise(noise, expected):
    dispute = dispute_after(seen("bfloat16", 1.1), seen("bfloat16", 1.1 + noise))
    verdict, check = ask_for_second_step(dispute, StepResult(7, 1.0, 1.0, 64))
    again = CheckEvidence(replace(check.known, loss=1.00002), "bfloat16")
    assert judge(check, again, [verdict])[0].outcome == expected


@pytest.mark.parametrize("wrong", [seen(loss=math.nan), seen(tokens=32)], ids=["NaN", "tokens"])
def test_no_second_step_follows_a_result_that_cannot_be_right(wrong):
    assert dispute_after(wrong, wrong) is None
