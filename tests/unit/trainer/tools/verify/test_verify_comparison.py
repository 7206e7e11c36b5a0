"""How `everstep verify` judges and shows the records of its jobs."""

import msgspec
import pytest
from rich.console import Console

from everstep.elastic.planning.protection import Obstacles
from everstep.elastic.protocol.journal.failures import FaultInjectedEntry
from everstep.elastic.protocol.journal.recovery import (
    GuestsRefusedEntry,
    RanksKeptEntry,
    RecoveryCheckedEntry,
)
from everstep.trainer.cli.verify import MIN_STEPS
from everstep.trainer.tools.simulation.calibration import calibrate
from everstep.trainer.tools.verify.comparison import Reference
from everstep.trainer.tools.verify.orders import Schedule
from everstep.trainer.tools.verify.records import Process, Started, State, Update
from everstep.trainer.tools.verify.report import Report, Trial
from everstep.trainer.tools.verify.run import Run
from everstep.trainer.tools.verify.table import render

SCHEDULE = Schedule(MIN_STEPS)
LOST = FaultInjectedEntry(fault=0, step=SCHEDULE.loses_gpu, fired_at=20.0)


def ranks(first=0, end=12, *, size=2, weight="w", counter="c", norm=1.0, **start):
    """Return processes whose steps take 2 s. Those that resume are 100 s late."""
    steps, late = range(first, end), 100 * bool(first)
    return [
        Process(
            rank,
            Started(size, built_at=late, **start),
            {
                step: State(step, {"fc.weight": weight}, {}, {"counter": counter})
                for step in steps
                if step in (6, 9, 11)
            },
            {step: Update(step, late + 2.0 * step, peak_bytes=2**30) for step in steps},
            {(step, "gradient norm"): norm for step in steps},
        )
        for rank in range(size)
    ]


def reference(**second):
    return Reference(SCHEDULE, Run(ranks()), Run(ranks(**second)))


def killed(resumed, journal=(), **before):
    old = ranks(end=SCHEDULE.killed, **before)
    old[-1].killed_at = 16.0
    return Run(sorted(old + resumed, key=lambda process: process.rank), journal)


def shrunk(*journal, **changes):
    return Run(ranks(9, size=1, weight="rounded", **changes), [LOST, *journal])


def checked(kind, outcome):
    return RecoveryCheckedEntry(generation=2, kind=kind, outcome=outcome, reason="of the loss")


def test_an_exact_recovery_has_the_same_bits_and_phases_that_add_up():
    row = reference().kill(killed(ranks(6), [checked("same_layout", "verified")]))
    assert (row.result, row.recovery_checked, row.repeated_steps) == ("same_bits", "verified", 2)
    assert row.recovery_seconds == {"detect": 0, "replace": 0, "start": 84, "load": 12, "redo": 4}


@pytest.mark.parametrize(
    ("survivors", "outcome", "result", "details"),
    [
        (1, "verified", "same_bits", "Kept 1 of 2 ranks and 0 of 3 communicators."),
        (0, "postponed", "skipped", "new processes, because an abort hung."),
        (0, "mismatch", "differs", "Set megatron.recovery=restart."),
    ],
)
def test_new_processes_do_not_pass_for_a_recovery_in_place(survivors, outcome, result, details):
    counts = {"ranks": 2, "warm_spares": 0, "communicators": 3, "kept_communicators": 0}
    kept = RanksKeptEntry(
        generation=2, kept_ranks=survivors, reasons=["an abort hung"], seconds={}, **counts
    )
    row = reference().in_place(killed(ranks(6), [checked("in_place", outcome), kept]))
    assert row.result == result and details in row.details


def test_a_reset_counter_is_named_unless_torchrun_does_not_repeat_it_either():
    run = killed(ranks(6, counter="reset"))
    row = reference().kill(run)
    assert (row.result, row.first_difference) == ("differs", "counter on rank 0")
    assert reference(counter="a time").kill(run).result == "same_bits"


@pytest.mark.parametrize(
    ("weight", "norm", "result"),
    [("own", 1.02, "not_verified"), ("reset", 1.02, "differs"), ("own", 1.5, "differs")],
)
def test_a_nondeterministic_job_fails_only_on_evidence(weight, norm, result):
    run, noisy = (
        killed(ranks(6, weight=weight, norm=norm), weight="own"),
        reference(weight="other", norm=1.01),
    )
    assert noisy.torchrun().result == noisy.no_failure(run).result == "not_verified"
    assert noisy.kill(run).result == result


def test_a_restart_from_the_first_step_fails_despite_the_same_bits():
    row = reference().kill(killed(ranks()))
    assert row.result == "failed" and "--load" in row.details


def test_another_copy_of_megatron_is_a_difference():
    row = reference().no_failure(Run(ranks(megatron="/wheel")))
    assert row.result == "differs" and "/wheel" in row.details


def test_a_job_that_never_trains_fails_with_its_problem():
    row = reference().no_failure(Run([], problem="It exited."))
    assert (row.result, row.details) == ("failed", "It exited.")


@pytest.mark.parametrize(
    ("norm", "job", "result"),
    [
        (1 + 1e-6, {}, "close"),
        (1.026, {}, "differs"),
        (1.026, {"is_float32": False}, "close"),
        (1.5, {"has_dropout": True}, "not_verified"),
    ],
)
def test_another_layout_is_judged_by_dtype_and_dropout(norm, job, result):
    stock = Run(ranks(**job))
    row = Reference(SCHEDULE, stock, stock).lost_gpu(Trial.FEWER_REPLICAS, shrunk(norm=norm))
    assert (row.result, row.first_difference) == (result, "fc.weight on rank 0")


def test_a_refused_guest_is_skipped_unless_it_failed_its_check():
    refusal = GuestsRefusedEntry(generation=2, member=None, reason="of a layer; remove it")
    row = reference().lost_gpu(Trial.REDUCED_TP, shrunk(refusal))
    assert (row.result, row.details) == ("skipped", "Not tried, because of a layer.")
    run = shrunk(refusal, checked("reduced_tp", "mismatch"))
    assert reference().lost_gpu(Trial.REDUCED_TP, run).result == "differs"


def report(costs):
    run, stock = killed(ranks(6, weight="reset"), [checked("same_layout", "verified")]), reference()
    rows = [stock.torchrun(), stock.no_failure(run), stock.kill(run)]
    return Report(False, Obstacles().protection, rows, costs, "runs/verify")


def test_the_table_shows_the_tensor_the_figures_and_the_verdict(capsys):
    Console(width=120).print(render(report({})))
    text = capsys.readouterr().out
    for part in "fc.weight on rank 0", "1,024 MiB", "1.00x", "100.0 s", "check: missed this":
        assert part in text
    assert "NOT SAFE: kill, new processes." in text


def test_the_json_calibrates_a_simulation(tmp_path):
    (path := tmp_path / "verify.json").write_bytes(msgspec.json.encode(report({"detect": 3.0})))
    assert calibrate(path) == {"detect": 3.0}
    for content, problem in (msgspec.json.encode(report({})), "no costs"), (b"[]", "verify --json"):
        path.write_bytes(content)
        with pytest.raises(ValueError, match=problem):
            calibrate(path)
