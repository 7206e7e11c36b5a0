"""A GPT script with --dataloader-type external. --loader says whose loader it has."""

import sys
from collections import deque
from dataclasses import dataclass

import numpy as np
import pretrain_numbered
import torch
from megatron.core import mpu
from megatron.core.enums import ModelType
from megatron.training import get_args, global_vars, pretrain
from megatron.training.argument_utils import pretrain_cfg_container_from_args
from megatron.training.arguments import parse_and_validate_args
from torch.utils.data import default_collate

SAMPLES = pretrain_numbered.Numbered(10**6, 0)


def microbatch(numbers):
    return default_collate([SAMPLES[int(number)] for number in numbers])


@dataclass(frozen=True)
class State:
    generator: dict
    ahead: deque


class ReadingAhead:
    """Draws random samples, three microbatches before they are needed."""

    def __init__(self, seed):
        self.generator = np.random.default_rng([seed, mpu.get_data_parallel_rank()])
        self.ahead = deque()

    def __next__(self):
        while len(self.ahead) < 4:
            self.ahead.append(self.generator.integers(10**6, size=get_args().micro_batch_size))
        return microbatch(self.ahead.popleft())

    def save_state(self):
        return State(self.generator.bit_generator.state, self.ahead)

    def restore_state(self, state):
        self.generator.bit_generator.state, self.ahead = state.generator, state.ahead


def own():
    return ReadingAhead(0), ReadingAhead(1), None


def only_saved():
    get_args().dataloader_save = "loader"
    del ReadingAhead.restore_state
    return ReadingAhead(0), None, None


def stateless():
    return map(microbatch, torch.arange(1000).split(get_args().micro_batch_size)), None, None


def forever(loader):
    while True:
        yield from loader


def torchdata():
    from torchdata.stateful_dataloader import StatefulDataLoader

    args, rank = get_args(), mpu.get_data_parallel_rank()
    samples = pretrain_numbered.Numbered(14, 100 * rank)
    sampler = torch.utils.data.SequentialSampler(samples)
    loader = StatefulDataLoader(
        samples, args.micro_batch_size, sampler=sampler, num_workers=args.num_workers
    )
    return forever(loader), None, None


class Wrapped:
    """Has Megatron's `save_state`, and no method that restores."""

    def __init__(self, loader):
        self._dataloader, self._batches = loader, forever(loader)

    def __next__(self):
        return microbatch(next(self._batches).text)

    def save_state(self):
        return self._dataloader.save_state_rank()


def energon():
    from megatron.energon import WorkerConfig, get_savable_loader, get_train_dataset

    args = get_args()
    workers = WorkerConfig(
        rank=mpu.get_data_parallel_rank(),
        world_size=mpu.get_data_parallel_world_size(),
        num_workers=args.num_workers,
    )
    samples = get_train_dataset(
        args.shards,
        worker_config=workers,
        batch_size=args.micro_batch_size,
        shuffle_buffer_size=10,
        max_samples_per_sequence=5,
    )
    return Wrapped(get_savable_loader(samples)), None, None


def add_arguments(parser):
    parser.add_argument(
        "--loader", choices=["own", "only_saved", "stateless", "torchdata", "energon"]
    )
    parser.add_argument("--packages", help="the folder in which that loader is installed")
    parser.add_argument("--shards", help="Energon's data set")
    return pretrain_numbered.add_arguments(parser)


def provider(_):
    if packages := get_args().packages:
        sys.path.append(packages)
    return globals()[get_args().loader]()


if __name__ == "__main__":
    defaults = {"tokenizer_type": "NullTokenizer", "dataloader_type": "external"}
    args = parse_and_validate_args(add_arguments, args_defaults=defaults)
    global_vars.set_run_config(config := pretrain_cfg_container_from_args(args))
    pretrain(config, provider, ModelType.encoder_or_decoder, pretrain_numbered.forward_step)
