"""Each flag that everstep's loop accepts trains as in Megatron's loop, or has a reason not to be
compared. cases.py has the launch lines and the reasons."""

import argparse
from contextlib import nullcontext
from dataclasses import fields
from fnmatch import fnmatchcase
from math import nan

import numpy as np
import pytest
import torch

from everstep.trainer.own_loop.model import provider
from everstep.trainer.own_loop.model.request import Request
from everstep.trainer.own_loop.script.arguments import NONE, REFUSED, fate_of
from tests.e2e.scripts.command import kill, run_script
from tests.emulator.environment import emulated_gpus
from tests.gpu.stock_megatron.cases import (
    BASE,
    CASES,
    EXPERTS,
    FILES,
    MASKED,
    NOT_COMPARED,
    USUAL,
    Case,
)
from tests.gpu.stock_megatron.oracle import ROOT, run_stock
from tests.own_loop.cuda.jobs import ON_GPUS

SCRIPT = ROOT / "tests/gpu/stock_megatron/pretrain_plain.py"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The files of the cases. Documents are short, so that most samples have an end of one."""
    from megatron.core.datasets.indexed_dataset import IndexedDatasetBuilder

    folder, random = tmp_path_factory.mktemp("files"), np.random.default_rng(0)
    for name in ("one", "two"):
        builder = IndexedDatasetBuilder(str(folder / f"{name}.bin"))
        for length in random.integers(2, 20, 100):
            tokens = [*random.integers(0, 20, length), 61]
            builder.add_document(torch.tensor(tokens), [len(tokens)])
        builder.finalize(str(folder / f"{name}.idx"))
    for name, text in FILES.items():
        (folder / name).write_text(text.replace("FOLDER", str(folder)))
    return folder


def flags_of(case, folder, out):
    return f"{BASE} {case.flags} --data-cache-path {out}/cache".replace("FOLDER", str(folder))


def in_megatron(case, folder, out):
    """The launch line that starts from Megatron's initial weights, and Megatron's run of it."""
    flags = flags_of(case, folder, out)
    options = {"script": SCRIPT, "transformer_engine": True}
    options["ranks"] = case.ranks
    first_step = "--exit-interval 1 --save saved --save-interval 1 --no-save-optim"
    run_stock(out / "first", flags, first_step, **options)
    line = f"{flags} --load {out}/first/saved --finetune"
    return line, run_stock(out / "megatron", line, **options)


def in_everstep(case, line, out, *options, faults=()):
    settings = (
        "model.check=false",
        "health.spawn_timeout_seconds=30",
        *(ON_GPUS if case.on_gpus else ()),
    )
    options = (f"--loop everstep --nproc-per-node {case.ranks}", *options)
    options += tuple(f"--set {each}" for each in settings)
    with emulated_gpus(case.ranks, transformer_engine=True) if case.on_gpus else nullcontext():
        run = run_script(out / "everstep", *options, SCRIPT, line, faults=faults)
    assert run.exit_code == 0, run.output
    return run


def check_same(ours, theirs, rounding):
    steps = list(theirs.steps.values())
    assert [each["loss"] for each in ours.steps] == pytest.approx(theirs.losses, rel=rounding / 10)
    # A step that overflows has no norm.
    norms = pytest.approx([each.grad_norm or nan for each in steps], rel=rounding, nan_ok=True)
    assert [float(each["grad_norm"] or nan) for each in ours.steps] == norms
    # Megatron logs the rate of the next step.
    rates = [each.next_learning_rate for each in steps[:-1]]
    assert [each["learning_rate"] for each in ours.steps[1:]] == pytest.approx(rates, rel=1e-6)
    assert [each.get("loss_scale") or 1 for each in ours.steps] == [s.loss_scale for s in steps]


@pytest.mark.chaos
@pytest.mark.parametrize("name", CASES)
def test_a_launch_line_trains_as_in_megatron(name, folder, tmp_path):
    line, theirs = in_megatron(case := CASES[name], folder, tmp_path)
    check_same(in_everstep(case, line, tmp_path), theirs, case.rounding)


@pytest.mark.chaos
@pytest.mark.parametrize("name", ["float16", "ramp", "shared_experts", "multi_token"])
def test_the_comparison_finds_the_mathematics_of_revision_1(name, folder, tmp_path):
    line, theirs = in_megatron(case := CASES[name], folder, tmp_path)
    ours = in_everstep(case, line, tmp_path, "--set train.revision=1")
    with pytest.raises(AssertionError):
        check_same(ours, theirs, case.rounding)


def test_every_accepted_flag_is_in_a_case_or_has_a_reason():
    from megatron.core.transformer import MLATransformerConfig
    from megatron.training.arguments import add_megatron_arguments

    parser = add_megatron_arguments(argparse.ArgumentParser())
    of_model = {each.name for each in fields(MLATransformerConfig)}
    sizes = {"num_layers": 1, "hidden_size": 4, "num_attention_heads": 1, "vocab_size": 4}
    model = provider.definition_of(Request(sizes))

    def is_accepted(name):
        """A flag without a meaning has its reason in the note that is printed for it."""
        problems = provider._problems(model.changed({name: "other"}))
        is_refused = any(each.startswith(f"{name} is") for each in problems)
        return fate_of(name, of_model)[0] not in (NONE, REFUSED) and not is_refused

    lines = (BASE, "--data-cache-path --load --finetune", *(each.flags for each in CASES.values()))
    words = set(" ".join(lines).split())
    compared = {each.dest for each in parser._actions if words & {*each.option_strings}}
    left = set(filter(is_accepted, vars(parser.parse_args([])))) - compared
    patterns = " ".join(NOT_COMPARED.values()).split()
    excused = {each: {name for name in left if fnmatchcase(name, each)} for each in patterns}
    assert sorted(left.difference(*excused.values())) == []
    assert [each for each, names in excused.items() if not names] == []


@pytest.mark.chaos
@pytest.mark.parametrize(
    "layout",
    [
        "--tensor-model-parallel-size 2 --sequence-parallel",
        "--expert-model-parallel-size 4 --context-parallel-size 2",
    ],
    ids=["reduced_replica", "context_parallel"],
)
def test_a_failure_changes_no_loss_that_depends_on_the_microbatch(layout, folder, tmp_path):
    losses = "--moe-aux-loss-coeff 1 --mtp-num-layers 1 --mtp-loss-scaling-factor 2"
    case = Case(f"{EXPERTS} {MASKED} {losses} --micro-batch-size 4 --global-batch-size 24")
    line, theirs = in_megatron(case, folder, tmp_path)
    faults = [kill(2, "backward", 1, 0)]
    ours = in_everstep(case._replace(ranks=4), f"{line} {layout}", tmp_path, faults=faults)
    assert ours.steps[-1]["degrees"] != ours.steps[0]["degrees"]
    check_same(ours, theirs, case.rounding)


@pytest.mark.chaos
def test_the_count_of_overflows_survives_failures_and_checkpoints(folder, tmp_path):
    case = Case(f"{CASES['float16'].flags} --global-batch-size 4", ranks=2)
    line, saves = flags_of(case, folder, tmp_path), "--set checkpoint.every_steps=4"
    calm = in_everstep(case, line, tmp_path, saves, "--set checkpoint.keep=9").steps
    assert calm[3]["learning_rate"] == 0 < calm[-1]["learning_rate"]
    again = in_everstep(case, line, tmp_path, saves, "--set checkpoint.from_step=3").steps
    assert again[4]["at"] != calm[4]["at"]
    # The second failure leaves only a worker that has received the count.
    faults = [kill(2, "backward", 1, 0, heal_at_step=3), kill(9, "backward", 0, 0)]
    (out := tmp_path / "hit").mkdir()
    hit = in_everstep(case, line, out, faults=faults).steps
    for figure in "learning_rate", "loss_scale", "loss":
        wanted = [each[figure] for each in calm]
        assert [each[figure] for each in again] == wanted
        assert [each[figure] for each in hit] == pytest.approx(wanted, rel=1e-3)


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (
            f"{EXPERTS} --moe-router-load-balancing-type global_aux_loss --moe-aux-loss-coeff 0.1 "
            "--window-size 7,3",
            ("global_aux_loss: ", "window_size (7, 3): "),
        ),
        (
            f"{USUAL} --position-embedding-type rope --qk-l2-norm --no-rope-freq 2",
            ("qk_l2_norm with no_rope_freq: ",),
        ),
    ],
    ids=["experts", "dense"],
)
def test_a_new_run_is_refused_where_megatron_computes_otherwise(flags, words, folder, tmp_path):
    line = flags_of(Case(flags), folder, tmp_path)
    run = run_script(tmp_path, "--loop everstep --set model.check=false", SCRIPT, line)
    refusal = run.output.rpartition("\nrefused: ")[2]
    assert run.exit_code == 2, run.output
    assert all(each in refusal for each in (*words, "--loop megatron")), run.output
