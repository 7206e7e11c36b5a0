"""A plain GPT script, whose samples are the rows of the JSON file in $STORED_SAMPLES."""

import json
import os
from pathlib import Path

import torch
from megatron.core.enums import ModelType
from megatron.training import argument_utils, global_vars, pretrain
from megatron.training.arguments import parse_and_validate_args


def datasets_provider(_sizes, vp_stage=None):
    return torch.tensor(json.loads(Path(os.environ["STORED_SAMPLES"]).read_text())), None, None


datasets_provider.is_distributed = True


def mean_loss(losses):
    loss, tokens = losses.float().sum(), torch.tensor(losses.numel(), device="cuda").int()
    return loss, tokens, {"lm loss": torch.stack([loss.detach(), tokens])}


def forward_step(iterator, model):
    ids = next(iterator).cuda()
    tokens, labels = ids[:, :-1].contiguous(), ids[:, 1:].contiguous()
    positions = torch.arange(tokens.shape[1], device="cuda").expand_as(tokens)
    mask = torch.ones_like(labels).float()
    return model(tokens, positions, None, labels=labels, loss_mask=mask), mean_loss


if __name__ == "__main__":
    args = parse_and_validate_args()
    model = argument_utils.model_config_from_args(args)
    config = argument_utils.pretrain_cfg_container_from_args(args, model)
    global_vars.set_run_config(config)
    pretrain(config, datasets_provider, ModelType.encoder_or_decoder, forward_step)
