"""Ignored labels, ids outside the vocabulary and errors of user code, on emulated GPUs."""

import pytest
import torch

from everstep.ntp.uneven.model.measure import FakeGroup
from everstep.ntp.uneven.model.pipeline import MicroBatch
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.own_loop.script.passes import ScriptPasses
from everstep.trainer.own_loop.script.samples import Sample
from tests.emulator.environment import emulated_gpus
from tests.emulator.forking import call
from tests.emulator.trace import SYNCHRONIZE, traced
from tests.own_loop.cuda.jobs import ON_GPUS
from tests.own_loop.cuda.one_rank import first_rank, job_with_metadata, losses_of
from tests.own_loop.scripts.test_user_code import check_halted, run_with
from tests.support.launcher import SMALL_JOB

pytestmark = pytest.mark.chaos

LENGTH, PROMPT = 16, 5
WITH_MTP = SMALL_JOB["model"] | {"megatron": {"mtp_num_layers": 1}}


def by_labels(model, batch):
    return model(batch[0], labels=batch[1]).sum(), LENGTH


def by_mask(model, batch):
    """Megatron's way: any label, and a loss mask."""
    mask = (batch[1] != -100).float()
    return (model(batch[0], labels=batch[0], loss_mask=mask) * mask).sum(), LENGTH


def one_pass(job, loss, token=3, label=3):
    """Loss, gradients, host syncs, and what is said of ids, with these two at position 9."""
    model, tokens = first_rank(*job), torch.arange(LENGTH)
    labels = tokens.masked_fill(tokens < PROMPT, -100)
    tokens[9], labels[9] = token, label
    device = torch.device("cuda", 0)
    whole = definition_of(request_of(job[0])).config
    passes = ScriptPasses(loss, whole, LENGTH, (), [model], FakeGroup(), None, device)
    batch = MicroBatch([Sample((tokens, labels), b"", 21, 5)], None)
    gradients = []
    for each in model.parameters():
        each.register_hook(lambda gradient: gradients.append(gradient.float().norm()))
    with traced() as operators:
        total = passes.run([batch].__iter__, [1], LENGTH)
    assert passes.take_failure() is None
    wrong = passes.wrong_id()
    assert (wrong is not None) == bool(passes.counts[-1])
    return (
        float(total),
        [*map(float, gradients)],
        operators.count(SYNCHRONIZE),
        wrong and wrong.what,
    )


def passes_of(job):
    with_wrong_ids = [one_pass(job, by_labels, token=257), one_pass(job, by_labels, label=-1)]
    model = first_rank(*job)
    with traced() as unchecked:
        losses_of(model).sum().backward()
    passes = one_pass(job, by_mask), one_pass(job, by_labels), *with_wrong_ids
    return unchecked.count(SYNCHRONIZE), *passes


def test_labels_are_ignored_and_ids_are_checked_without_another_host_sync():
    syncs, masked, ignored, token, label = call(passes_of, job_with_metadata(WITH_MTP), gpus=1)
    assert ignored == masked and len(ignored[1]) > 10
    assert [each[2] for each in (ignored, token, label)] == [syncs] * 3
    assert token[3] == "sample 21 has token 257 at position 9, but model.vocab_size is 257"
    assert label[3].startswith("sample 21 has label -1 at position 9")


@pytest.mark.parametrize(
    ("quirk", "layout", "words"),
    [
        ("loss-raises", "tensor", "ZeroDivisionError"),
        ("bad-label", "pipeline", "has label -1"),
        ("callback-raises", "tensor", "the tracker"),
    ],
)
def test_a_bug_halts_a_job_on_gpus(tmp_path, quirk, layout, words):
    settings = (f"parallel.{layout}=2", *ON_GPUS)
    with emulated_gpus(4):
        run = run_with(tmp_path, quirk, " ".join(f"--set {each}" for each in settings))
    check_halted(run, [4], words)
