"""A BERT script, or with --decoder-seq-length a T5 script. Samples have unequally much padding.

BERT's loss function averages over the replicas within each microbatch, as Megatron-LM's does.
"""

from functools import partial

import torch
from megatron.core.enums import ModelType
from megatron.core.models.bert.bert_layer_specs import bert_layer_with_transformer_engine_spec
from megatron.core.models.bert.bert_model import BertModel
from megatron.core.models.T5 import T5Model, t5_spec
from megatron.training import get_args, global_vars, pretrain
from megatron.training.argument_utils import (
    model_config_from_args,
    pretrain_cfg_container_from_args,
)
from megatron.training.arguments import parse_and_validate_args
from megatron.training.models import BertModelConfig, T5ModelConfig
from megatron.training.utils import average_losses_across_data_parallel_group
from pretrain_numbered import add_arguments, datasets_provider, loss_function, write_down


def shared_settings(config, pre_process, post_process):
    return {
        "config": config,
        "vocab_size": global_vars.get_run_config().tokenizer.padded_vocab_size,
        "max_sequence_length": get_args().max_position_embeddings,
        "share_embeddings_and_output_weights": True,
        "pre_process": pre_process,
        "post_process": post_process,
    }


def bert(pre_process, post_process, config, pg_collection):
    return BertModel(
        transformer_layer_spec=bert_layer_with_transformer_engine_spec,
        num_tokentypes=2,
        **shared_settings(config, pre_process, post_process),
    )


def t5(pre_process, post_process, config, pg_collection):
    encoder = t5_spec.get_t5_encoder_with_transformer_engine_block_spec(config.num_layers)
    decoder = t5_spec.get_t5_decoder_with_transformer_engine_block_spec(config.num_layers)
    return T5Model(
        encoder_config=config,
        transformer_encoder_layer_spec=encoder,
        transformer_decoder_layer_spec=decoder,
        **shared_settings(config, pre_process, post_process),
    )


def get_batch(iterator):
    batch = next(iterator)
    write_down(batch["number"].tolist())
    batch["is_padding"] = (
        batch["position_ids"] >= get_args().seq_length - batch["number"][:, None] % 5
    )
    return {name: tensor.cuda() for name, tensor in batch.items()}


def bert_loss(mask, order, output):
    losses, order_logits = output
    masked = (losses.float() * mask).sum() / mask.sum()
    of_order = torch.nn.functional.cross_entropy(order_logits.float(), order)
    averages = average_losses_across_data_parallel_group([masked, of_order])
    return masked + of_order, {"lm loss": averages[0], "sop loss": averages[1]}


def bert_step(iterator, model):
    batch = get_batch(iterator)
    is_real, segments = ~batch["is_padding"], (batch["position_ids"] > 7).long()
    output = model(batch["tokens"], is_real.long(), segments, lm_labels=batch["labels"])
    return output, partial(bert_loss, batch["loss_mask"] * is_real, batch["number"] % 2)


def t5_step(iterator, model):
    batch, length = get_batch(iterator), get_args().decoder_seq_length
    inputs, labels, mask = (
        batch[name][:, -length:].contiguous() for name in ("tokens", "labels", "loss_mask")
    )
    of_encoder = batch["is_padding"][:, None, None]
    of_decoder = torch.zeros_like(inputs, dtype=torch.bool)[:, None, None]
    masks = of_encoder, None, (of_decoder, of_encoder)
    return model(batch["tokens"], inputs, *masks, lm_labels=labels), partial(loss_function, mask)


if __name__ == "__main__":
    args = parse_and_validate_args(add_arguments, args_defaults={"tokenizer_type": "NullTokenizer"})
    family, forward_step, provider = (
        (T5ModelConfig, t5_step, t5)
        if args.decoder_seq_length
        else (BertModelConfig, bert_step, bert)
    )
    model = model_config_from_args(args, model_config_cls=family)
    global_vars.set_run_config(config := pretrain_cfg_container_from_args(args, model))
    pretrain(config, datasets_provider, ModelType.encoder_or_decoder, forward_step, provider)
