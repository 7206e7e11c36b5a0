"""Habits that do not bear a second start of the script, or that resemble a fault."""

import itertools
import json
import subprocess
import sys
from pathlib import Path
from random import Random

import pretrain_plain
import probe
import torch
from megatron.training import get_args, training
from megatron.training.global_vars import get_train_state
from probe import before_forward, rank

SPIKE = probe.ORDERS["spike"]
"""The iteration around which the data and the noise have their outliers."""
BUFFERED = 3


def counts_its_tokens(train):
    tokens = itertools.count(16, 16)
    before_forward.append(lambda step, _: probe.append("own-state", [step, rank(), next(tokens)]))
    train()


def overwrites_a_csv_file(train):
    table = Path(f"table{rank()}.csv").open("w", buffering=1)  # noqa: SIM115
    before_forward.append(lambda step, _: print(step, file=table))
    train()


def uploads_while_it_trains(train):
    """The upload lasts from before the spike until after it."""
    uploads = []

    def attend(step, _):
        if step == SPIKE - 4 and not uploads:
            source = max(Path().glob("*/iter_*"), default="web.bin")
            command = f"read go && mkdir bucket && cp -r {source} bucket"
            uploads.append(subprocess.Popen(command, shell=True, stdin=subprocess.PIPE))
        if step == SPIKE + 5 and uploads:
            uploads.pop().communicate(b"\n")

    if rank() == 0:
        before_forward.append(attend)
    train()


def has_a_private_generator(train):
    """It weights the loss by its noise, as a diffusion model does. One rare draw is a spike."""
    generator = None

    def weight(noise):
        draw = noise.random()
        return 60 if draw < 0.002 else 1 + draw / 10

    def begin(step, _):
        nonlocal generator
        if generator is None:
            usual = max(0, SPIKE + 3 - step) * get_args().global_batch_size // get_args().world_size
            seeds = (seed for seed in itertools.count() if usual_draws(Random(seed)) == usual)
            generator = Random(next(seeds))

    def usual_draws(noise):
        return next(count for count in itertools.count() if weight(noise) > 2)

    before_forward.append(begin)
    _weight_the_loss(lambda _: weight(generator))
    train()


class Weighted(torch.utils.data.Dataset):
    """Samples whose weights have a Pareto distribution, with one far out in its tail."""

    def __init__(self, samples):
        self.samples = samples

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        is_outlier = index == (SPIKE - 1) * get_args().global_batch_size
        weight = Random(SPIKE).uniform(30, 150) if is_outlier else Random(index).paretovariate(15)
        return {**self.samples[index], "weight": weight}


def has_heavy_tailed_data(train):
    _change_the_data(lambda first, *others: (Weighted(first), *others))
    _weight_the_loss(lambda batch: batch["weight"].item())
    train()


class Shuffled:
    """As in Hugging Face's `datasets`, the state is the place in the stream, without the buffer."""

    def __init__(self, samples, place):
        self.samples = samples
        self.place = place
        self.buffer = []

    def state_dict(self):
        return {"place": self.place}

    def load_state_dict(self, state):
        self.place = state["place"]

    def __iter__(self):
        return self

    def __next__(self):
        if not self.buffer:
            ranks = get_args().world_size
            indexes = range(self.place + rank(), self.place + BUFFERED * ranks, ranks)
            self.buffer = Random(self.place).sample(indexes, BUFFERED)
            self.place += BUFFERED * ranks
        sample = self.samples[self.buffer.pop() % len(self.samples)]
        return torch.utils.data.default_collate([sample])


def has_a_shuffle_buffer(train):
    def streams(*datasets):
        place = get_train_state().consumed_train_samples
        return [Shuffled(each, place) if each else None for each in datasets]

    _change_the_data(streams)
    sys.argv += ["--dataloader-type", "external"]
    train()


def writes_reports_under_save(train):
    """It never reads them. Each save comes right after one."""

    def decide(*args, plain=training.checkpoint_and_decide_exit, **kwargs):
        iteration = args[3]
        if rank() == 0 and iteration % 5 == 0:
            Path("saved/reports").mkdir(parents=True, exist_ok=True)
            Path(f"saved/reports/step_{iteration}.json").write_text(json.dumps([iteration]))
        return plain(*args, **kwargs)

    training.checkpoint_and_decide_exit = decide
    train()


def _change_the_data(change):
    def provider(sizes, plain=pretrain_plain.datasets_provider):
        return change(*plain(sizes))

    provider.is_distributed = True
    pretrain_plain.datasets_provider = provider


def _weight_the_loss(weight_of):
    def forward_step(iterator, model, plain=pretrain_plain.forward_step):
        batch = next(iterator)
        losses, loss_function = plain(iter([batch]), model)
        return losses * weight_of(batch) if model.training else losses, loss_function

    pretrain_plain.forward_step = forward_step
