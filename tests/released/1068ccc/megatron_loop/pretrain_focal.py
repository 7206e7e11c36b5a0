"""A Megatron-LM script that registers state with everstep: a GPT with a focal loss.

The tokens of a sample count upwards, with a different stride in each sample. Some are masked.
"""

from functools import partial

import torch
from megatron.core import mpu, tensor_parallel
from megatron.core.enums import ModelType
from megatron.training import get_args, get_timers, global_vars, pretrain, print_rank_0
from megatron.training.argument_utils import gpt_config_from_args, pretrain_cfg_container_from_args
from megatron.training.arguments import parse_and_validate_args
from megatron.training.callbacks import Callback

import everstep


class Microbatches:
    """Counts the microbatches that this rank has trained on. No checkpoint has the count."""

    count = 0

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


microbatches = Microbatches()
everstep.register_state("microbatches", microbatches)


class Strides(torch.utils.data.Dataset):
    def __init__(self, samples, seed):
        self.samples, self.seed = samples, seed

    def __len__(self):
        return self.samples

    def __getitem__(self, number):
        args = get_args()
        generator = torch.Generator().manual_seed(self.seed + number)
        first, stride, masked = torch.randint(1, 6, (3,), generator=generator)
        places = torch.arange(args.seq_length + 1)
        return {
            "text": (first + stride * places) % args.vocab_size,
            "mask": (places[1:] > masked).long(),
        }


def datasets_provider(sizes, vp_stage=None):
    """Only the first rank of a tensor-parallel group has data."""
    if mpu.get_tensor_model_parallel_rank() != 0:
        return None, None, None
    print_rank_0(f"> building data sets of {sizes} samples")
    return tuple(Strides(size, 10**6 * part) for part, size in enumerate(sizes))


def get_batch(iterator):
    args = get_args()
    if mpu.get_tensor_model_parallel_rank() == 0:
        batch = next(iterator)
        text, mask = batch["text"].cuda(), batch["mask"].cuda()
    else:
        text = torch.empty(args.micro_batch_size, args.seq_length + 1, dtype=torch.long).cuda()
        mask = torch.empty_like(text[:, 1:]).contiguous()
    for each in (text, mask):
        torch.distributed.broadcast(
            each,
            mpu.get_tensor_model_parallel_src_rank(),
            group=mpu.get_tensor_model_parallel_group(),
        )
    positions = torch.arange(args.seq_length).expand(args.micro_batch_size, -1)
    future = torch.ones(1, 1, args.seq_length, args.seq_length).triu(1).bool()
    return *map(own_tokens, (text[:, :-1], text[:, 1:], mask, positions.cuda())), future.cuda()


def own_tokens(sequences):
    """A context-parallel rank has one early chunk of each sequence, and the matching late one."""
    if (ranks := mpu.get_context_parallel_world_size()) == 1:
        return sequences
    chunks, rank = sequences.chunk(2 * ranks, dim=1), mpu.get_context_parallel_rank()
    return torch.cat([chunks[rank], chunks[-1 - rank]], dim=1)


def focal_loss(labels, mask, logits):
    logits = tensor_parallel.gather_from_tensor_model_parallel_region(logits)
    chosen = logits.log_softmax(-1).gather(-1, labels.unsqueeze(-1)).squeeze(-1)
    focus = get_args().focus * (1 + get_args().curr_iteration / 10)
    loss = (-chosen * (1 - chosen.exp()) ** focus * mask).sum()
    tokens = mask.sum().int()
    right = ((logits.argmax(-1) == labels) * mask).sum()
    report = {
        "focal loss": torch.stack([loss.detach(), tokens]),
        "accuracy": torch.stack([right, tokens]),
    }
    return loss, tokens, report


def forward_step(iterator, model):
    microbatches.count += model.training
    get_timers()("batch-generator", log_level=2).start()
    tokens, labels, mask, positions, future = get_batch(iterator)
    get_timers()("batch-generator").stop()
    return model(tokens, positions, future), partial(focal_loss, labels, mask)


class LastWords(Callback):
    def on_train_end(self, context):
        print_rank_0(f"trained on {microbatches.count} microbatches")


def save_count(iterator, iteration, *args, **named):
    if torch.distributed.get_rank() == 0:
        torch.save(microbatches.count, f"saved/count_{iteration}.pt")


def add_arguments(parser):
    group = parser.add_argument_group("focal loss")
    group.add_argument("--focus", type=float, default=0.0, help="how little easy tokens count")
    return parser


if __name__ == "__main__":
    from megatron.training import checkpointing

    checkpointing.maybe_save_dataloader_state = save_count
    args = parse_and_validate_args(add_arguments, args_defaults={"tokenizer_type": "NullTokenizer"})
    config = pretrain_cfg_container_from_args(args, gpt_config_from_args(args))
    global_vars.set_run_config(config)
    pretrain(
        config,
        datasets_provider,
        ModelType.encoder_or_decoder,
        forward_step,
        callbacks=[LastWords()],
    )
