"""A run is compared with torchrun's log or TensorBoard folder, at the precision that these have.

stock_output has the training lines and scalars of Megatron-LM's pretrain_gpt.py under torchrun, and
the steps of the same job under everstep: a small MoE in float16, whose first iterations overflow.
"""

import gzip
import json
import re
import shutil
import sys
from itertools import product
from pathlib import Path
from random import Random

import numpy as np
import pytest
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.views.compare import compare
from everstep.trainer.views.report import report
from tests.unit.elastic.run_files.scripted_run import Run

STOCK = Path(__file__).parent / "stock_output"
RUN = STOCK / "run"
EACH = STOCK / "each_iteration.txt"
MEANS = STOCK / "every_fourth_with_tee.txt"
CURVES = STOCK / "tensorboard"
SPARSE = STOCK / "tensorboard_every_second"
STEPS = [json.loads(line) for line in (RUN / "steps.jsonl").read_text().splitlines()]
LINES = [line for line in EACH.read_text().splitlines() if "consumed samples" in line]
NORMS = [*[1.0] * 9, None]
START = "[before the start of training step] datetime: 2026-01-01 00:00:00"


@pytest.fixture
def log(tmp_path):
    def write(content, name="slurm.out"):
        text = content if isinstance(content, bytes) else "\n".join([*content, ""]).encode()
        (tmp_path / name).write_bytes(text)
        return tmp_path / name

    return write


@pytest.fixture
def run(tmp_path):
    def write(steps=STEPS, iteration=None, **fields):
        lines = (it | fields if it["step"] + 1 == iteration else it for it in steps)
        (tmp_path / "steps.jsonl").write_text("".join(json.dumps(it) + "\n" for it in lines))
        return tmp_path

    return write


def line(iteration, first=None, loss=None):
    """The real line of an iteration, with the mean since the iteration `first`."""
    losses = [it["loss"] for it in STEPS[(first or iteration) - 1 : iteration]]
    shown = f"{sum(losses) / len(losses):.6E}" if loss is None else loss
    field = f" lm loss: {shown} |" if shown else ""
    return re.sub(r" lm loss: \S+ \|", field, LINES[iteration - 1])


def command(*paths):
    result = CliRunner().invoke(app, ["compare", *map(str, paths)], env={"COLUMNS": "300"})
    return result.exit_code, " ".join(result.output.split())


@pytest.mark.parametrize(("a", "b"), list(product([RUN, EACH, MEANS, CURVES], repeat=2)))
def test_all_records_of_one_job_are_equal(a, b):
    found = compare(a, b, 0.0)
    assert found.equal and found.max_loss_step is not None


@pytest.mark.parametrize(("other", "first"), [(EACH, 10), (MEANS, 12), (CURVES, 10), (SPARSE, 10)])
def test_a_difference_in_the_sixth_digit_is_found(run, other, first):
    changed = run(iteration=10, loss=STEPS[9]["loss"] + 1e-5)
    assert compare(changed, other, 0.0).first_loss_step == first - 1
    assert compare(other, changed, 2e-5).equal


def test_tensorboard_shows_a_difference_that_a_log_rounds_away(run):
    changed = run(iteration=10, loss=float(f"{STEPS[9]['loss']:.6E}"))
    assert compare(changed, EACH, 0.0).equal and not compare(changed, CURVES, 0.0).equal


def test_the_command_says_what_it_could_not_compare():
    code, shown = command(MEANS, RUN)
    assert code == 0 and "to a log's 7 digits and as means of 4 iterations" in shown
    for left_out in "iterations 13-14", "load_balancing_loss", "which samples", "only skipped":
        assert left_out in shown.partition("not compared")[2]
    assert "Compare two logs" in command(MEANS, SPARSE)[1]
    assert "1 of every 2 iterations, which TensorBoard lacks" in command(RUN, SPARSE)[1]


@pytest.mark.parametrize(
    "disguise",
    [
        lambda text: b" 12: " + text,
        lambda text: text + b"\r",
        lambda text: b"\x1b[32m" + text.replace(b"lm loss:", b"\x1b[1mlm loss\x1b[0m:"),
        lambda text: b"\xff\xfe\0\0" + text.replace(b"consumed", b"\xe2con\0sumed"),
        lambda text: b"Loading: 50%\rNumber of parameters: 0.00" + text + b"Total: 1",
        lambda text: text[:150] + text,
        lambda text: text + b"\n" + text,
        lambda text: b"x" * 3_000_000 + b"\n" + text if b" 9/" in text else text,
    ],
)
def test_what_launchers_and_terminals_add_makes_no_difference(log, disguise):
    disguised = log(b"\n".join(map(disguise, EACH.read_bytes().splitlines())))
    assert compare(RUN, disguised, 0.0) == compare(RUN, EACH, 0.0)


def test_the_iterations_of_a_damaged_line_are_named_and_do_not_decide(log):
    found = compare(RUN, log([*LINES[:9], LINES[9][:200], *LINES[10:]]), 0.0)
    assert found.equal and "iteration 10, which only one side has" in found.not_compared


@pytest.mark.parametrize("marker", [[START], []])
@pytest.mark.parametrize("lost", [[], [line(11, loss="9.000000E+00"), line(12, loss="")]])
@pytest.mark.parametrize("second", [line(12, first=11), line(12)], ids=["recent", "old"])
def test_a_restart_begins_its_means_again_and_its_lines_win(log, marker, lost, second):
    restarted = log([*LINES[:10], *lost, *marker, line(11), second, *LINES[12:]])
    assert compare(RUN, restarted, 0.0) == compare(RUN, EACH, 0.0)


def test_a_restart_between_two_intervals_has_a_shorter_mean(log):
    loaded = "  successfully loaded checkpoint from saved [ t 1/1, p 1/1 ] at iteration 10"
    before = [it for it in MEANS.read_text().splitlines() if " 12/" not in it]
    for lines in [line(11), line(12, first=11)], [line(12, first=11)]:
        found = compare(RUN, log([*before, loaded, START, *lines]), 0.0)
        assert found.equal and not any("iteration 12" in it for it in found.not_compared[:1])


def test_logs_whose_intervals_do_not_divide_each_other_are_compared_where_both_end(log):
    def every(interval, added=0.0):
        lines = []
        for end in range(interval, 13, interval):
            mean = sum(it["loss"] for it in STEPS[end - interval : end]) / interval
            shown = f"{mean + added * (end == 9):.6E}"
            lines.append(line(10, loss=shown).replace(" 10/", f" {end}/"))
        return log(lines, f"{interval}.out")

    assert compare(every(2), every(3), 0.0).equal
    assert compare(every(2), every(3, added=1e-3), 0.0).first_loss_step == 11


def test_a_nan_or_a_skipped_update_must_be_on_both_sides(log, run):
    with_nan = log([*LINES[:13], line(14, loss="")])
    assert compare(RUN, with_nan, 0.0).first_nan_step == 13
    assert compare(run(iteration=14, loss=None), with_nan, 0.0).equal
    assert compare(run(iteration=10, grad_norm=None), MEANS, 0.0).first_nan_step == 11


def test_another_number_of_samples_or_a_later_end_decides(run):
    assert compare(run(iteration=12, sample_digest="0-3"), MEANS, 0.0).first_sample_step == 11
    assert compare(run(STEPS[:11]), MEANS, 0.0).first_missing_step == 11
    assert compare(run(STEPS[8:]), EACH, 0.0).equal


def test_a_loss_of_another_name_is_the_runs_loss_unless_the_run_has_that_name(log, run):
    renamed = log(
        [it.replace("lm loss", "ce").replace("load_balancing_loss", "aux") for it in LINES]
    )
    aux = [re.search(r"load_balancing_loss: (\S+)", it) for it in LINES]
    steps = [
        it | {"metrics": {"aux": float(found[1])}} for it, found in zip(STEPS, aux, strict=True)
    ]
    assert compare(run(steps), renamed, 1e-2).compared.startswith("ce, aux at")
    assert compare(run(steps, 10, metrics={"aux": 5.0}), renamed, 1e-2).first_loss_step == 9


def test_the_later_event_file_wins_and_a_torn_one_is_read_up_to_its_end(tmp_path):
    (whole,) = CURVES.iterdir()
    folder = tmp_path / "logs/tensorboard"
    folder.mkdir(parents=True)
    (folder / "events.out.tfevents.999.host").write_bytes(whole.read_bytes()[:-2000])
    assert compare(RUN, folder, 0.0).first_missing_step > 8
    shutil.copy(whole, folder / "events.out.tfevents.1000.host")
    assert compare(RUN, folder.parent, 0.0) == compare(RUN, whole, 0.0)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "is empty"),
        (b"\x89PNG\0\xff", "has none of Megatron's lines"),
        (b"using world size: 16\n", "Only the last rank prints them"),
        (gzip.compress(b"", mtime=0), "is compressed"),
        (re.sub(rb" \S+(?: loss)?: \d\.\d{6}E\+\d+ \|", b"", LINES[9].encode()), "have no loss"),
        (LINES[9].replace(" 10/", " 99/").encode(), "They share none"),
    ],
)
def test_a_log_without_comparable_iterations_is_refused_with_the_cause(log, content, cause):
    code, shown = command(RUN, log(content))
    assert code == 2 and cause in shown


def test_other_paths_without_comparable_iterations_are_refused_with_the_cause(tmp_path):
    assert "No such file" in command(tmp_path / "none", RUN)[1]
    assert "has neither a run's steps.jsonl nor" in command(tmp_path, RUN)[1]
    with pytest.raises(ValueError, match="has several runs"):
        compare(RUN, STOCK, 0.0)
    (tmp_path / "events.out.tfevents.1.host").write_bytes(b"These are no events.")
    assert "has no scalars" in command(RUN, tmp_path)[1]


def test_a_missing_tensorboard_package_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "tensorboard.backend.event_processing.event_file_loader", None)
    code, shown = command(RUN, CURVES)
    assert code == 2 and "Install everstep[tensorboard]" in shown


@pytest.mark.parametrize("other", [MEANS, CURVES])
def test_the_report_draws_the_loss_of_a_log_or_tensorboard(tmp_path, other):
    page = report(Run().steps(14, 1.0).write(tmp_path), other)
    assert page.count('<polyline class="other"') == page.count("The gray curve") == 1


def random_log(random, steps):
    """A log of `steps` with any interval and a restart, by a recent or an old Megatron."""
    interval, is_recent = random.choice([1, 1, 2, 3, 4, 10]), random.random() < 0.7
    saved = random.randrange(1, 40)
    for loaded, last in (0, saved + random.randrange(10)), (saved, len(steps)):
        yield f"successfully loaded checkpoint from saved at iteration {loaded}" * bool(loaded)
        yield START
        window = []
        for number in range(loaded + 1, last + 1):
            window.append(steps[number - 1])
            is_first = is_recent and number == loaded + 1
            if number % interval and not is_first:
                continue
            losses = [it["loss"] for it in window if it["grad_norm"]]
            mean = float(np.cumsum([0, *losses], dtype=np.float32)[-1]) / max(1, len(losses))
            text = line(10, loss=f"{mean:.6E}").replace(" 10/", f" {number}/")
            text = text.replace(" 40 |", f" {4 * number} |")
            skipped = len(window) - len(losses)
            yield text.replace("skipped iterations:   0", f"skipped iterations: {skipped}")
            window = window if is_first else []


@pytest.mark.parametrize("seed", range(30))
def test_any_two_logs_of_a_run_equal_it_and_each_other(log, run, seed):
    random = Random(seed)
    steps = [
        {"step": step, "sample_digest": f"{4 * step}-{4 * step + 3}"}
        | {"loss": float(np.float32(random.uniform(0.5, 12))), "grad_norm": random.choice(NORMS)}
        for step in range(120)
    ]
    a, b = (log(random_log(random, steps), name) for name in "ab")
    for pair in (a, run(steps)), (a, b):
        assert compare(*pair, 0.0).equal
    shifted = [it | {"loss": it["loss"] + 1e-4 * (it["step"] > 60)} for it in steps]
    assert not compare(run(shifted), b, 0.0).equal
