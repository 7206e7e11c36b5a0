"""A batch of packed and plain samples has the loss that transformers gives its documents."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.ntp.layout.ranges import Range
from everstep.ntp.uneven.model.measure import measure
from everstep.ntp.uneven.model.pipeline import ForwardBackward
from everstep.trainer.config.file import load
from everstep.trainer.own_loop.data.replica_batch import ReplicaBatch
from everstep.trainer.own_loop.data.sample import Packed
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.weights.sample import whole_model
from everstep.trainer.weights.sources import HuggingFace
from tests.e2e.weights.in_float64 import AllInFloat64, transformers
from tests.e2e.weights.small_models import FAMILIES, SIZES

pytestmark = pytest.mark.chaos

LENGTHS = [(5, 1, 7), (13,), (12, 1), (4, 9), (6, 7)]
PLAIN, UNLEARNED, CPU = 1, 4, torch.device("cpu")


@torch.compiler.set_stance("force_eager")
def test_the_loss_is_the_mean_over_the_learned_labels_of_each_document(tmp_path):
    torch.manual_seed(0)
    random, samples, total, count = np.random.default_rng(0), {}, 0.0, 0
    config = transformers.AutoConfig.for_model("llama", **SIZES | FAMILIES["llama"])
    with AllInFloat64(), torch.no_grad():
        theirs = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float64).eval()
        for each in theirs.state_dict().values():
            each.normal_(std=0.3)
        for number, lengths in enumerate(LENGTHS):
            packed = Packed.of([random.integers(256, size=each) for each in lengths])
            if number != PLAIN:
                packed.learned[:] &= (random.random(13) < 0.7) & (number != UNLEARNED)
            samples[number] = packed.tokens if number == PLAIN else packed
            tokens = torch.tensor(packed.tokens)[None]
            labels = tokens.masked_fill(~torch.tensor(packed.learned), -100)
            for ids, targets in zip(
                tokens.split(lengths, 1), labels.split(lengths, 1), strict=True
            ):
                if learned := int((targets[:, 1:] >= 0).sum()):
                    total += float(theirs(ids, labels=targets).loss) * learned
                    count += learned
    theirs.save_pretrained(tmp_path)
    (job := tmp_path / "job.yaml").write_text(
        f"model: {{hf: {tmp_path}}}\n"
        "train: {steps: 1, global_batch_size: 5, micro_batch_size: 2, seq_length: 12}\n"
        "parallel: {tensor: 1, replicas: 1}"
    )
    config = load(job)
    model = definition_of(request_of(config))
    specs, source = measure(model).tensors, HuggingFace(str(tmp_path), config.model)
    data, share = SimpleNamespace(read=lambda *_: samples), LocalBatch((), (Range(0, 5),))
    batch = ReplicaBatch(config.train, data, share, 0, 1, 1, CPU, lambda *_: {})
    with AllInFloat64():
        ours = whole_model(model, specs, source, torch.float64)
        passes = ForwardBackward([ours], ours.slot.group, None, CPU)
        loss = passes.evaluate(batch.__iter__, batch.sizes, 12)
    assert batch.tokens == count
    assert float(loss) / count == pytest.approx(total / count, abs=1e-12)
