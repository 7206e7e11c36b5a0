"""A fine-tuning script for --sft and for --use-varlen-dataset, each with --mock-data.

With --sft, Megatron's own data set packs conversations of numbers, and masks their prompts.
"""

from functools import partial

import numpy as np
from megatron.core.datasets.data_schedule import get_batch_on_this_rank_for_sequence_packing
from megatron.core.datasets.utils import Split
from megatron.core.enums import ModelType
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.utils import flatten_batch_for_packed_sequences, get_attr_wrapped_model
from megatron.training import argument_utils, get_args, global_vars, pretrain, training
from megatron.training.arguments import parse_and_validate_args
from megatron.training.datasets.providers import build_gpt_datasets
from megatron.training.datasets.sft_dataset import IGNORE_INDEX, SFTDataset
from pretrain_numbered import add_arguments, loss_function, write_down


class Conversations(SFTDataset):
    def __getitem__(self, number):
        return super().__getitem__(number) | {"number": int(self.indices[number])}


class Messages:
    """Each line has a few conversations of unequal lengths."""

    def __getitem__(self, number):
        random = np.random.default_rng(number)
        return [
            {"role": role, "content": random.integers(1, 50, random.integers(1, 5))}
            for role in ["system", "assistant"] * random.integers(1, 4)
        ]


def tokenize_conversation(messages, **_):
    tokens = np.concatenate([each["content"] for each in messages])
    is_prompt = np.arange(len(tokens)) < len(messages[0]["content"])
    return tokens, np.where(is_prompt, IGNORE_INDEX, tokens)


def conversations(sizes):
    _, config, _ = global_vars.get_run_config().data.builder_inputs()
    config.tokenizer.tokenize_conversation = tokenize_conversation
    return [
        Conversations(Messages(), None, np.arange(size) + 10**6 * split.value, size, split, config)
        for split, size in zip(Split, sizes, strict=True)
    ]


conversations.is_distributed = build_gpt_datasets.is_distributed = True


def sft_step(iterator, model):
    batch = next(iterator)
    write_down(batch["number"].tolist())
    batch = flatten_batch_for_packed_sequences({key: each.cuda() for key, each in batch.items()})
    ends, longest = batch["cu_seqlens"][0], int(batch["max_seqlen"])
    training.update_seqlen_stats_from_cu_seqlens(ends)
    packed = PackedSeqParams("thd", ends, ends, max_seqlen_q=longest, max_seqlen_kv=longest)
    labels = batch["labels"].clamp(min=0)
    output = model(
        batch["tokens"], batch["position_ids"], None, labels=labels, packed_seq_params=packed
    )
    return output, partial(loss_function, batch["loss_mask"])


def varlen_step(iterator, model):
    groups, config = (get_attr_wrapped_model(model, name) for name in ("pg_collection", "config"))
    tokens, labels, mask, _, positions, packed, _ = get_batch_on_this_rank_for_sequence_packing(
        iterator, pg_collection=groups, config=config
    )
    output = model(tokens, positions, None, labels=labels, packed_seq_params=packed)
    return output, partial(loss_function, mask)


if __name__ == "__main__":
    defaults = {"tokenizer_type": "NullTokenizer"}
    args = parse_and_validate_args(add_arguments, args_defaults=defaults)
    config = argument_utils.pretrain_cfg_container_from_args(
        args, data_cfg=argument_utils.gpt_data_config_from_args(args)
    )
    global_vars.set_run_config(config)
    provider, step = (
        (conversations, sft_step) if get_args().sft else (build_gpt_datasets, varlen_step)
    )
    pretrain(config, provider, ModelType.encoder_or_decoder, step)
