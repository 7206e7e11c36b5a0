"""pretrain_plain.py with Megatron's own loss, masks, packed sequences and schedule plans."""

from functools import cache, partial

import pretrain_plain
from megatron.core.datasets.data_schedule import get_batch_on_this_rank_for_sequence_packing
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.utils import flatten_batch_for_packed_sequences, get_attr_wrapped_model
from megatron.training.global_vars import get_run_config
from megatron.training.losses import build_loss_func

NAMES = "tokens", "position_ids", "labels", "loss_mask"


@cache
def loss_function():
    return build_loss_func(get_run_config())


def read(iterator, model):
    """Return the tensors of NAMES, the attention mask and the ends of packed sequences."""
    groups, config = (get_attr_wrapped_model(model, name) for name in ("pg_collection", "config"))
    if config.sequence_packing_scheduler:
        tokens, labels, mask, _, positions, packed, _ = get_batch_on_this_rank_for_sequence_packing(
            iterator, pg_collection=groups, config=config
        )
        return tokens, positions, labels, mask, None, packed
    batch, packed = {name: each.cuda() for name, each in next(iterator).items()}, None
    if "cu_seqlens" in batch:
        batch = flatten_batch_for_packed_sequences(batch)
        ends, longest = batch["cu_seqlens"][0], int(batch["max_seqlen"])
        packed = PackedSeqParams("thd", ends, ends, max_seqlen_q=longest, max_seqlen_kv=longest)
    tensors = (pretrain_plain.own_tokens(batch[name]) for name in NAMES)
    return *tensors, batch.get("attention_mask"), packed


def forward_step(iterator, model, return_schedule_plan=False):
    tokens, positions, labels, mask, attention, packed = read(iterator, model)
    run = model.build_schedule_plan if return_schedule_plan else model
    output = run(
        tokens, positions, attention, labels=labels, loss_mask=mask, packed_seq_params=packed
    )
    return output, partial(loss_function(), mask, model=model)


if __name__ == "__main__":
    pretrain_plain.main(forward_step)
