"""A recipe for Bridge's MIMO loop: `recipe_of_bridge_mimo.py [SECTION.FIELD=VALUE ...]`.

The language model has the first `tensor` x `replicas` ranks, or the last with `encoder_first=True`,
and an encoder of patches has the others. With `resumes=False`, the function that builds the
iterators takes no `train_state`.
"""

import ast
import os
import sys
from dataclasses import dataclass
from functools import reduce
from pathlib import Path

import torch
import torch.distributed as dist
from megatron.bridge.data.megatron_mimo.base_provider import MegatronMIMODatasetProvider
from megatron.bridge.data.megatron_mimo.loaders import build_megatron_mimo_data_loaders
from megatron.bridge.models import megatron_mimo as mimo
from megatron.bridge.models.transformer_config import TransformerConfig
from megatron.bridge.training.megatron_mimo_step import forward_step
from megatron.bridge.training.pretrain_megatron_mimo import pretrain_megatron_mimo
from megatron.bridge.training.state import TrainState
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_with_transformer_engine_spec
from megatron.core.models.mimo.submodules.vision import VisionModalitySubmodules
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.spec_utils import ModuleSpec
from recipe_of_bridge import LENGTH, VOCABULARY, pretraining

PATCHES, PIXELS, IMAGE_TOKEN = 4, 12, VOCABULARY - 1


class Encoder(MegatronModule):
    def __init__(self, config, pg_collection):
        super().__init__(config)
        self.tp_group = pg_collection.tp
        self.patches = torch.nn.Linear(PIXELS, config.hidden_size)

    def forward(self, pixels):
        return torch.dropout(self.patches(pixels.bfloat16()), 0.1, self.training)


@dataclass(kw_only=True)
class Data(MegatronMIMODatasetProvider):
    seq_length: int = LENGTH

    def build_datasets(self, context):
        return [*map(sample, range(80))], [*map(sample, range(80, 120))], None

    def get_collate_fn(self):
        return torch.utils.data.default_collate


def sample(number):
    draws = torch.Generator().manual_seed(number)
    text = torch.randint(IMAGE_TOKEN, (LENGTH + 1,), generator=draws)
    text[:PATCHES] = IMAGE_TOKEN
    pixels = torch.randn(PATCHES, PIXELS, generator=draws)
    return {
        "input_ids": text[:-1],
        "labels": text[1:],
        "loss_mask": (text[1:] != IMAGE_TOKEN).float(),
        "position_ids": torch.arange(LENGTH),
        "modality_inputs": {"images": {"encoder": {"pixels": pixels}}},
    }


def iterators(config, _infra, train_state=None):
    state = train_state or TrainState()
    train, valid, _ = build_megatron_mimo_data_loaders(config, state, config.dataset, 80, 40, 0)
    return iter(train), iter(valid)


def transformer(tensor):
    return TransformerConfig(
        num_layers=1,
        hidden_size=32,
        num_attention_heads=4,
        tensor_model_parallel_size=tensor,
        bf16=True,
        params_dtype=torch.bfloat16,
        calculate_per_token_loss=True,
        moe_token_dispatcher_type="alltoall",
    )


def provider(tensor, replicas, encoder_first):
    encoder_ranks = dist.get_world_size() - tensor * replicas
    offsets = (encoder_ranks, 0) if encoder_first else (0, tensor * replicas)
    layout = mimo.ModuleParallelismConfig
    layouts = {
        "language": layout(tensor, data_parallel_size=replicas, rank_offset=offsets[0]),
        "images": layout(data_parallel_size=encoder_ranks, rank_offset=offsets[1]),
    }
    language = {
        "config": transformer(tensor),
        "transformer_layer_spec": get_gpt_layer_with_transformer_engine_spec(),
        "vocab_size": VOCABULARY,
        "max_sequence_length": LENGTH,
    }
    encoders = {"encoders": {"encoder": ModuleSpec(Encoder, {"config": transformer(1)})}}
    return mimo.MegatronMIMOProvider(
        language_model_spec=ModuleSpec(GPTModel, language),
        modality_submodules_spec={"images": ModuleSpec(VisionModalitySubmodules, {}, encoders)},
        special_token_ids={"images": IMAGE_TOKEN},
        megatron_mimo_parallelism_config=mimo.MegatronMIMOParallelismConfig(layouts),
    )


def main(tensor=1, replicas=1, encoder_first=False, resumes=True, **fields):
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    config = pretraining()
    config.model = provider(tensor, replicas, encoder_first)
    config.dataset = Data(num_workers=0, persistent_workers=False)
    config.train.global_batch_size, config.train.micro_batch_size = 4, 2
    config.optimizer.bf16, config.ddp.overlap_param_gather = True, False
    for name, value in fields.items():
        *path, field = name.split(".")
        setattr(reduce(getattr, path, config), field, value)
    build = iterators if resumes else lambda config, infra: iterators(config, infra)
    pretrain_megatron_mimo(config, forward_step, build)
    Path("returned").touch()
    dist.destroy_process_group()


if __name__ == "__main__":
    given = (each.split("=") for each in sys.argv[1:])
    main(**{name: ast.literal_eval(value) for name, value in given})
