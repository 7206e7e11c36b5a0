"""New runs compute what Megatron does, and an existing run keeps its numerics."""

import json
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from builders import DEMO
from hypothesis import given
from hypothesis import strategies as st

from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.file import load
from everstep.trainer.config.schedule import rates_of
from everstep.trainer.own_loop.config.ramp import thinned
from everstep.trainer.own_loop.data.replica_batch import ReplicaBatch, indices_of
from everstep.trainer.own_loop.data.samples import open_samples
from everstep.trainer.own_loop.model.resume_invariants import (
    changes,
    resume_invariants,
    softmax_rows,
)
from everstep.trainer.own_loop.model.revisions import revised
from everstep.trainer.own_loop.step.loss_scale import LossScale, initial_scale

JOURNAL = Path("tests/released/3005860/megatron/runs/focal/journal.jsonl")
RELEASED = json.loads(JOURNAL.read_text().splitlines()[0])["settings"]
BY_SAMPLES = "train.schedule_by_samples=true", "train.global_batch_size=64"
SAMPLES = open_samples(load(DEMO, ["data.kind=mock", "train.global_batch_size=22"]))
ROOT = "train.lr_decay_style=inverse-square-root", "train.warmup_steps=0", "train.learning_rate=1"
FIXED = load(
    DEMO,
    [
        *("train.fixed_microbatches=true", "train.micro_batch_size=4"),
        *("train.global_batch_size=22", "train.batch_ramp=[{samples: 12, steps: 1}]"),
    ],
)


def test_a_released_run_keeps_its_schedule():
    config = load(DEMO, [*BY_SAMPLES, *ROOT, "train.min_learning_rate=0", "train.decay_steps=4.5"])
    new, old = (revised(config, stored).train for stored in ([], [RELEASED]))
    assert [rates_of(new, step)[0] for step in (1, 4)] == [1 / 8, 1 / 16]
    assert [rates_of(old, step)[0] for step in (1, 4)] == [1, 1 / 2]
    assert (new.decay_steps, old.decay_steps) == (4.5, 5)


@pytest.mark.parametrize("revision", [1, 2])
def test_a_run_resumes_with_the_revision_that_it_stored(revision):
    config = load(DEMO, ["train.dtype=float16"])
    stored = resume_invariants(
        load(DEMO, ["train.dtype=float16", f"train.revision={revision}"]), ""
    )
    assert not changes(stored, resume_invariants(revised(config, [stored]), ""))


def test_a_released_run_is_not_resumed_at_another_revision_unless_that_changes_nothing():
    def differences(*overrides):
        now = resume_invariants(load(DEMO, overrides), "")
        return changes({name: now[name] for name in now.keys() & RELEASED}, now)

    assert differences("train.dtype=float16") == {"train.revision": (1, 2)}
    assert differences() == {}


@pytest.mark.parametrize("begun", [{}, {"train.revision": None}, {"train.revision": 1}])
def test_padding_keeps_its_probability_in_a_run_that_began_with_that(begun):
    padded = "model.vocab_size=300", "model.make_vocab_size_divisible_by=128"
    config = load(DEMO, padded)
    new = resume_invariants(config, "")
    old = resume_invariants(load(DEMO, [*padded, "train.revision=1"]), "")
    old = {name: value for name, value in old.items() if name != "train.revision"} | begun
    assert (softmax_rows(new), softmax_rows(old)) == (300, config.vocabulary)
    for stored in (new, old):
        resumed = revised(config, [stored])
        assert resumed.softmax_rows == softmax_rows(stored)
        assert not changes(stored, resume_invariants(resumed, ""))


@pytest.mark.parametrize(("stored", "counts"), [([], (2, 7)), ([RELEASED], (0, 0))])
def test_only_a_new_run_counts_overflows(stored, counts):
    train = revised(load(DEMO, ["train.dtype=float16", "train.loss_scale_window=1"]), stored).train
    scale = initial_scale(train)
    for is_finite, samples in (False, 3), (True, 5), (False, 4), (True, 5):
        scale = LossScale.of(scale.after(is_finite, train, samples).record)
    assert (scale.overflows, scale.samples) == counts


@given(st.sets(st.integers(1, 21)), st.sampled_from([(0, 12), (1, 22)]), st.integers(1, 2))
def test_fixed_microbatches_are_the_same_however_a_batch_is_dealt(cuts, step_and_size, chunks):
    (step, size), train, found = step_and_size, FIXED.train, []
    for bounds in pairwise([0, *sorted(cuts), 22]):
        share = thinned(LocalBatch((), (Range(*bounds),)), train, step)
        arguments = train, SAMPLES, share, step, 2, chunks, torch.device("cpu"), lambda *_: {}
        indices = iter(indices_of(share))
        found += [[next(indices) for _ in range(each)] for each in ReplicaBatch(*arguments).sizes]
    assert found == [list(range(size))[start : start + 4] for start in range(0, size, 4)]
