"""pretrain_focal.py with state that nothing saves: a count of its losses, or with AUGMENTS=1 a
random generator in its data set. With COUNTS_RUNS=1, it counts its runs in a process instead, in a
place that everstep does not reset."""

import itertools
import mimetypes
import os
import random
import runpy
from pathlib import Path

from megatron import training

calls, generator = itertools.count(), random.Random(0)
if os.environ.get("COUNTS_RUNS"):
    mimetypes.knownfiles.append("a run")
    calls = itertools.repeat(mimetypes.knownfiles.count("a run"))


class Augmented:
    def __init__(self, samples):
        self.samples = samples

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, number):
        sample = self.samples[number]
        return sample | {"text": sample["text"].roll(generator.randrange(8))}


def pretrain(config, datasets, model_type, forward_step, **kwargs):
    def augmented(sizes, vp_stage=None):
        return tuple(map(Augmented, datasets(sizes)))

    def with_growing_logits(iterator, model):
        logits, loss = forward_step(iterator, model)
        return logits * (1 + next(calls) / 10), loss

    if os.environ.get("AUGMENTS"):
        plain_pretrain(config, augmented, model_type, forward_step, **kwargs)
    else:
        plain_pretrain(config, datasets, model_type, with_growing_logits, **kwargs)


plain_pretrain, training.pretrain = training.pretrain, pretrain
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
