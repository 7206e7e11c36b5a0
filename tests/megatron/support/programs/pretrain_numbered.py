"""A GPT script that writes down the samples of each microbatch.

Samples have unequally many masked tokens, so a wrong weight shows in the loss.
"""

import json
from functools import partial
from pathlib import Path
from types import ModuleType

import torch
from megatron.core import mpu, package_info
from megatron.core.enums import ModelType
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_decoder_block_spec
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.training import argument_utils, arguments, get_args, global_vars, pretrain, training
from megatron.training.utils import average_losses_across_data_parallel_group

PER_TOKEN = "tokens", "position_ids", "labels", "loss_mask"


class Numbered(torch.utils.data.Dataset):
    def __init__(self, samples, first):
        self.samples, self.first = samples, first

    def __len__(self):
        return self.samples

    def __getitem__(self, number):
        args = get_args()
        generator = torch.Generator().manual_seed(self.first + number)
        start, stride, masked = torch.randint(1, 9, (3,), generator=generator)
        places = torch.arange(args.seq_length + 1)
        text = (start + stride * places) % args.vocab_size
        return {
            "number": self.first + number,
            "tokens": text[:-1],
            "labels": text[1:],
            "loss_mask": (places[1:] > masked).float(),
            "position_ids": places[:-1],
        }


def datasets_provider(sizes, vp_stage=None):
    return tuple(
        Numbered(get_args().samples or size, 10**6 * part) for part, size in enumerate(sizes)
    )


datasets_provider.is_distributed = True


def own_tokens(sequences):
    """A context-parallel rank has one early chunk of each sequence, and the matching late one."""
    if mpu.get_context_parallel_world_size() == 1:
        return sequences.cuda()
    chunks = sequences.cuda().chunk(2 * mpu.get_context_parallel_world_size(), dim=1)
    rank = mpu.get_context_parallel_rank()
    return torch.cat([chunks[rank], chunks[-1 - rank]], dim=1)


def loss_function(mask, losses):
    loss, tokens = (losses.float() * mask).sum(), mask.sum().int()
    if get_args().mean_loss:
        average = average_losses_across_data_parallel_group([loss / tokens])
        return loss / tokens, {"lm loss": average[0]}
    return loss, tokens, {"lm loss": torch.stack([loss.detach(), tokens])}


def write_down(numbers):
    counters = getattr(global_vars, "get_train_state", get_args)()
    step = [counters.consumed_train_samples, counters.consumed_valid_samples]
    with Path(f"samples-{torch.distributed.get_rank()}.jsonl").open("a") as file:
        print(json.dumps([step, numbers]), file=file)


def documents_of(batch):
    """Pack the microbatch into one sequence. Each sample has two documents.

    Returns this rank's part of it, and its PackedSeqParams.
    """
    length, context = get_args().seq_length, mpu.get_context_parallel_world_size()
    firsts = (batch["number"] % 7 + 2) * (2 * context if context > 1 else 1)
    lengths = [n for first in firsts.tolist() for n in (first, length - first)]
    ends = torch.tensor([0, *lengths]).cumsum(0).int().cuda()
    batch = batch | {"position_ids": torch.cat([torch.arange(each) for each in lengths])}
    documents = (batch[key].reshape(1, -1).split(lengths, dim=1) for key in PER_TOKEN)
    own = [torch.cat([*map(own_tokens, each)], dim=1) for each in documents]
    return own, PackedSeqParams("thd", ends, ends, max_seqlen_q=length, max_seqlen_kv=length)


def allow_float32_ring_attention():
    """Make Transformer Engine's checks take float32 for float16.

    Its ring attention needs fused kernels, and only the emulator's also work in float32.
    """
    from transformer_engine.pytorch.attention.dot_product_attention import backends, utils

    backends.torch = utils.torch = ModuleType("torch")
    vars(utils.torch).update(vars(torch), float16=torch.float32)


def freeze(chunks):
    for name, parameter in (each for chunk in chunks for each in chunk.named_parameters()):
        parameter.requires_grad &= get_args().freeze not in name
    return chunks


def forward_step(iterator, model, return_schedule_plan=False):
    batch = next(iterator)
    write_down(batch["number"].tolist())
    tokens, positions, labels, mask = (own_tokens(batch[key]) for key in PER_TOKEN)
    if get_args().count_lengths:
        length = int(batch["loss_mask"].sum())
        training.update_seqlen_stats_from_cu_seqlens(torch.tensor([0, length]))
    forward = model.build_schedule_plan if return_schedule_plan else model
    more = {}
    if get_args().documents:
        (tokens, positions, labels, mask), more["packed_seq_params"] = documents_of(batch)
    output = forward(tokens, positions, None, labels=labels, loss_mask=mask, **more)
    return output, partial(loss_function, mask)


def embedding_ranks(ranks):
    return sorted({ranks[0], ranks[-1]})


def add_arguments(parser):
    parser.add_argument("--samples", type=int, help="the size of each data set")
    parser.add_argument("--mean-loss", action="store_true", help="report the loss as BERT does")
    parser.add_argument("--count-lengths", action="store_true", help="as for packed sequences")
    parser.add_argument("--documents", action="store_true", help="pack each microbatch")
    parser.add_argument("--freeze", help="a part of the names of parameters that are not trained")
    return parser


def train_and_report(train, *args, **kwargs):
    iteration, operations = train(*args, **kwargs)
    print(f" end of training | floating point operations: {operations} |")
    return iteration, operations


def model_provider(config=None, **placement):
    args = get_args()
    config = config or arguments.core_transformer_config_from_args(args)
    return GPTModel(
        config,
        get_gpt_decoder_block_spec(config, args.transformer_impl == "transformer_engine"),
        args.padded_vocab_size,
        args.max_position_embeddings,
        share_embeddings_and_output_weights=not args.untie_embeddings_and_output_weights,
        position_embedding_type=args.position_embedding_type,
        **placement,
    )


def pretrain_from_flags(**parsing):
    """Up to 0.17, `pretrain` parses the flags, and the script builds the model."""
    pretrain(
        datasets_provider, model_provider, ModelType.encoder_or_decoder, forward_step, **parsing
    )


def pretrain_from_config(**parsing):
    args = arguments.parse_and_validate_args(**parsing)
    if args.context_parallel_size > 1 and args.params_dtype == torch.float32:
        allow_float32_ring_attention()
    model = argument_utils.gpt_config_from_args(args)
    config = argument_utils.pretrain_cfg_container_from_args(args, model)
    if args.freeze:
        config.model.pre_wrap_hooks.append(freeze)
    if hasattr(global_vars, "set_run_config"):
        global_vars.set_run_config(config)
    if package_info.MINOR == 20 and hasattr(global_vars, "initialize_runtime_services"):
        # Before 0.20.1 the parser starts them, and afterwards `pretrain` does.
        global_vars.initialize_runtime_services(args, training=True)
        config.model.vocab_size = args.padded_vocab_size
    pretrain(
        config,
        datasets_provider,
        ModelType.encoder_or_decoder,
        forward_step,
        get_embedding_ranks=embedding_ranks,
    )


if __name__ == "__main__":
    training.train = partial(train_and_report, training.train)
    main = pretrain_from_config if package_info.MINOR > 17 else pretrain_from_flags
    main(extra_args_provider=add_arguments, args_defaults={"tokenizer_type": "NullTokenizer"})
