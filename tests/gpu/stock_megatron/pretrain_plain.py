"""A script like Megatron-LM's pretrain_gpt.py and pretrain_hybrid.py, which its wheel lacks.

It has Megatron's data sets, model and cross entropy. Every rank reads the data.
"""

from functools import partial

import torch
from megatron.core import mpu
from megatron.core.datasets.gpt_dataset import MockGPTLowLevelDataset
from megatron.core.enums import ModelType
from megatron.training import argument_utils, global_vars, pretrain
from megatron.training.arguments import parse_and_validate_args
from megatron.training.datasets.providers import build_gpt_datasets

MockGPTLowLevelDataset.size, MockGPTLowLevelDataset.max_sequence_length = 100, 30


def datasets_provider(sizes, vp_stage=None):
    return build_gpt_datasets(sizes, vp_stage, built_on_rank=lambda **_: True)


datasets_provider.is_distributed = True


def own_tokens(sequences):
    """A context-parallel rank has one early chunk of each sequence, and the matching late one."""
    ranks, rank = mpu.get_context_parallel_world_size(), mpu.get_context_parallel_rank()
    chunks = sequences.cuda().chunk(2 * ranks, dim=1)
    return torch.cat([chunks[rank], chunks[-1 - rank]], dim=1)


def masked_loss(mask, losses):
    loss, tokens = (losses.float() * mask).sum(), mask.sum().int()
    return loss, tokens, {"lm loss": torch.stack([loss.detach(), tokens])}


def forward_step(iterator, model):
    batch = next(iterator)
    names = "tokens", "position_ids", "labels", "loss_mask"
    tokens, positions, labels, mask = (own_tokens(batch[name]) for name in names)
    return model(tokens, positions, None, labels=labels, loss_mask=mask), partial(masked_loss, mask)


def main(step):
    args = parse_and_validate_args()
    model = argument_utils.model_config_from_args(args)
    data = argument_utils.gpt_data_config_from_args(args)
    config = argument_utils.pretrain_cfg_container_from_args(args, model, data_cfg=data)
    global_vars.set_run_config(config)
    pretrain(config, datasets_provider, ModelType.encoder_or_decoder, step)


if __name__ == "__main__":
    main(forward_step)
