"""Packed microbatches with dropout on an emulated GPU."""

from types import SimpleNamespace

import numpy as np
import torch

from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.ntp.layout.ranges import Range
from everstep.ntp.uneven.model.pipeline import ForwardBackward
from everstep.trainer.own_loop.data.replica_batch import ReplicaBatch
from everstep.trainer.own_loop.data.sample import Packed
from tests.emulator.trace import SYNCHRONIZE, traced
from tests.own_loop.cuda.one_rank import first_rank

LENGTH = 24
LENGTHS = (7, 1, 8, 9), (5, 20), (11, 14)
"""Of the documents of a microbatch of two samples, and of a microbatch of one."""


def computed(job, first_token=0):
    """The losses of each sample, and the embedding's gradient. The host must not wait in the
    second run; the first one moves the rotary frequencies to the GPU."""
    random, device = np.random.default_rng(0), torch.device("cuda")
    samples = [Packed.of([random.integers(256, size=n) for n in each]) for each in LENGTHS]
    for each in samples:
        each.tokens[0] = first_token
    train = job[0].train.model_copy(update={"seq_length": LENGTH, "micro_batch_size": 2})
    data = SimpleNamespace(read=lambda *_: dict(enumerate(samples)))
    share, model, losses = LocalBatch((), (Range(0, 3),)), first_rank(*job), []
    passes = ForwardBackward([model], model.slot.group, None, device)
    model.register_forward_hook(lambda _, _given, output: losses.append(output.detach()))
    for _ in range(2):
        with traced() as operators:
            batch = ReplicaBatch(train, data, share, 0, 1, 1, device, lambda *_: {})
            passes.run(batch.__iter__, batch.sizes, LENGTH)
    assert SYNCHRONIZE not in operators
    gradient = model.embedding.word_embeddings.weight.main_grad
    return torch.cat(losses[-2:]).cpu(), gradient.cpu()


def check_documents_are_isolated(job):
    """Another first token changes the losses of the first document, and of no other."""
    (losses, _), (others, _) = computed(job), computed(job, first_token=1)
    for ours, theirs, (first, *_) in zip(losses, others, LENGTHS, strict=True):
        assert (ours != theirs)[1:first].any() and torch.equal(ours[first:], theirs[first:])
