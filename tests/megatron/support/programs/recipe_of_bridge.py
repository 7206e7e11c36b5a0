"""A Megatron Bridge recipe: `recipe_of_bridge.py [SECTION.FIELD=VALUE ...]`.

The recipe pretrains a small GPT. With `peft=LoRA`, `DoRA` or `none`, and `base=FOLDER`, it
fine-tunes the Hugging Face model in that directory on the JSONL files next to it, and writes the
trained model's logits for `PROBE` to logits.pt. With `builder=True`, the GPT has a model config
instead of a provider. With `teacher=True`, it learns from a deeper GPT. With
`model.hybrid_layer_pattern`, it is a HybridModel.
"""

import ast
import os
import sys
from functools import reduce
from pathlib import Path

import torch
from megatron.bridge import AutoBridge
from megatron.bridge.data.builders import GPTSFTDatasetConfig
from megatron.bridge.models.distillation_provider import convert_to_distillation_provider
from megatron.bridge.models.gpt.model_config import BridgeGPTModelConfig
from megatron.bridge.models.gpt_provider import GPTModelProvider
from megatron.bridge.models.hybrid import BridgeHybridModelConfig, HybridModelProvider
from megatron.bridge.models.transformer_config import TransformerConfig
from megatron.bridge.peft.canonical_lora import CanonicalLoRA
from megatron.bridge.peft.dora import DoRA
from megatron.bridge.peft.lora import LoRA
from megatron.bridge.training import config as sections
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.distill import distill
from megatron.bridge.training.finetune import finetune
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.post_training.distillation import ModelOptDistillConfig
from megatron.bridge.training.pretrain import pretrain
from megatron.core.datasets.gpt_dataset import MockGPTLowLevelDataset
from megatron.core.transformer.enums import AttnBackend

LENGTH, VOCABULARY = 16, 64
PROBE = [[5, 9, 33, 2, 41, 17, 60, 8]]
# Indexing its usual number of documents takes seconds.
MockGPTLowLevelDataset.size = 12


def pretraining(has_builder=False, is_hybrid=False):
    sizes = {"num_layers": 2, "hidden_size": 32, "num_attention_heads": 4, "ffn_hidden_size": 64}
    if has_builder:
        kind = BridgeHybridModelConfig if is_hybrid else BridgeGPTModelConfig
        model = kind(transformer=TransformerConfig(**sizes), seq_length=LENGTH)
    elif is_hybrid:
        # Unlike a GPT's provider, this one defaults to bfloat16 and flash attention.
        plain = {"bf16": False, "params_dtype": torch.float32, "apply_rope_fusion": False}
        model = HybridModelProvider(**sizes, **plain, seq_length=LENGTH)
        model.attention_backend = AttnBackend.auto
    else:
        model = GPTModelProvider(**sizes, seq_length=LENGTH)
    model.make_vocab_size_divisible_by = 16
    return sections.ConfigContainer(
        model=model,
        train=sections.TrainingConfig(train_iters=6, global_batch_size=6, micro_batch_size=1),
        validation=sections.ValidationConfig(eval_interval=4, eval_iters=1),
        optimizer=sections.OptimizerConfig(lr=0.01, min_lr=0.001, use_distributed_optimizer=True),
        scheduler=sections.SchedulerConfig(
            lr_warmup_iters=2, lr_decay_style="cosine", start_weight_decay=0.1, end_weight_decay=0.1
        ),
        ddp=sections.DistributedDataParallelConfig(
            overlap_grad_reduce=True, overlap_param_gather=True, bucket_size=5000
        ),
        dataset=sections.MockGPTDatasetConfig(
            LENGTH,
            random_seed=7,
            reset_position_ids=False,
            reset_attention_mask=False,
            eod_mask_loss=False,
            dataloader_type="single",
            num_workers=0,
        ),
        logger=sections.LoggerConfig(log_interval=1),
        tokenizer=sections.TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=VOCABULARY),
        checkpoint=sections.CheckpointConfig(
            save="saved", load="saved", save_interval=3, async_save=False
        ),
        mixed_precision="bf16_mixed",
        # everstep switches both off. The oracle lacks the package that they need.
        **(own_fault_tolerance() if os.environ.get("WITH_FAULT_TOLERANCE") else {}),
    )


def own_fault_tolerance():
    return {
        "ft": sections.FaultToleranceConfig(enable_ft_package=True),
        "inprocess_restart": sections.InProcessRestartConfig(enabled=True),
    }


def fine_tuning(kind, base):
    config = pretraining()
    config.model = AutoBridge.from_hf_pretrained(base).to_megatron_provider(load_weights=False)
    config.model.seq_length = LENGTH
    config.checkpoint.pretrained_checkpoint = base
    if kind != "none":
        kinds = {"LoRA": LoRA, "DoRA": DoRA, "CanonicalLoRA": CanonicalLoRA}
        config.peft = kinds[kind](dim=2, alpha=6, dropout=0.1)
    config.tokenizer = sections.TokenizerConfig(
        tokenizer_type="HuggingFaceTokenizer", tokenizer_model=base
    )
    config.dataset = GPTSFTDatasetConfig(
        seq_length=LENGTH, dataset_root=str(Path(base).parent), num_workers=0, do_test=False
    )
    return config


def add_teacher(config):
    teacher = pretraining().model
    teacher.num_layers, teacher.init_method_std = 3, 0.3
    losses = ModelOptDistillConfig(
        intermediate_layer_pairs=[("decoder.layers.0", "decoder.layers.1")]
    )
    config.model = convert_to_distillation_provider(config.model, teacher, losses)
    # Assignments now reach the teacher too.
    config.model.vocab_size, config.model.cross_entropy_loss_fusion = VOCABULARY, False


def add_parameter(chunks):
    """The base model's checkpoint lacks it."""
    chunks[0].extra = torch.nn.Parameter(torch.randn(8))
    return chunks


class AfterTraining(Callback):
    def on_train_end(self, context):
        (model,), tokens = context.model, torch.tensor(PROBE, device="cuda")
        model.eval()
        with torch.no_grad():
            logits = model(tokens, torch.arange(tokens.numel(), device="cuda")[None], None)
        model.train()
        if torch.distributed.get_rank() == 0:
            torch.save((tokens.cpu(), logits.float().cpu()), "logits.pt")


def main(given):
    kind, base = given.pop("peft", None), given.pop("base", None)
    has_builder = given.pop("builder", False)
    is_hybrid = "model.hybrid_layer_pattern" in given
    config = fine_tuning(kind, base) if kind else pretraining(has_builder, is_hybrid)
    if has_teacher := given.pop("teacher", None):
        add_teacher(config)
    # Apex is not installed.
    config.model.gradient_accumulation_fusion = False
    if given.pop("extra", None):
        config.model.register_pre_wrap_hook(add_parameter)
    for name, value in given.items():
        *path, field = name.split(".")
        setattr(reduce(getattr, path, config), field, ast.literal_eval(value))
    if kind:
        finetune(config, forward_step, callbacks=[AfterTraining()])
    elif has_teacher:
        distill(config)
    else:
        pretrain(config, forward_step)


if __name__ == "__main__":
    main(dict(each.split("=") for each in sys.argv[1:]))
