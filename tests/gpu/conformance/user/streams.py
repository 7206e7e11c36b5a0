"""External data loaders, whose position Megatron saves with each checkpoint."""

import sys
from pathlib import Path

import pretrain_plain
import torch
from megatron.core import mpu
from megatron.training.global_vars import get_args, get_train_state


class Stream:
    """Has all that Megatron asks for. `position` counts the samples of all data-parallel ranks."""

    def __init__(self, dataset, position):
        self.dataset = dataset
        self.position = position

    def __iter__(self):
        return self

    def __next__(self):
        index = self.position + mpu.get_data_parallel_rank()
        self.position += mpu.get_data_parallel_world_size()
        return torch.utils.data.default_collate([self.dataset[index % len(self.dataset)]])

    def save_state(self):
        return self.position


class RestorableStream(Stream):
    def restore_state(self, position):
        self.position = position


def use(kind):
    def provider(sizes, plain=pretrain_plain.datasets_provider):
        get_args().dataloader_save = "loader"
        state = get_train_state()
        saved = sorted(Path(f"loader/iter_{state.iteration:07}").glob("*/*.pt"))
        position = torch.load(saved[0])["dataloader_state_dict"] if saved else 0
        starts = zip(plain(sizes), (position, state.consumed_valid_samples, 0), strict=True)
        return [kind(dataset, start) if dataset else None for dataset, start in starts]

    provider.is_distributed = True
    pretrain_plain.datasets_provider = provider
    sys.argv += ["--dataloader-type", "external"]
