"""Translates Megatron's configuration container into the sections of a job file."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.ntp.layout.model_metadata import ModelRefused


def settings_of(container: Any, model: Any, length: int, notes: list[str]) -> dict[str, Any]:
    """Return job settings for Megatron's config container, TransformerConfig and sequence `length`.

    Raises ModelRefused.
    """
    if problems := list(_problems(container)):
        raise ModelRefused("\n".join(problems))
    tensor, pipeline = model.tensor_model_parallel_size, model.pipeline_model_parallel_size
    replicas = int(os.environ["WORLD_SIZE"]) // (tensor * pipeline)
    optimizer, validation = container.optimizer, container.validation
    train = _batches(container.train, replicas // model.context_parallel_size, length)
    train |= _schedule(container, train) | {
        "seq_length": length,
        "seed": container.rng.seed,
        "dtype": "bfloat16" if model.bf16 else "float16" if model.fp16 else "float32",
        "weight_decay": container.scheduler.end_weight_decay,
        "adam_beta1": optimizer.adam_beta1,
        "adam_beta2": optimizer.adam_beta2,
        "adam_epsilon": optimizer.adam_eps,
        "clip_grad": optimizer.clip_grad,
        "shard_optimizer": optimizer.use_distributed_optimizer and replicas > 1,
    }
    if model.fp16:
        names = ("initial_loss_scale", "min_loss_scale", "loss_scale_window", "hysteresis")
        train |= {name: getattr(optimizer, name) for name in names}
    if validation.eval_iters and validation.eval_interval:
        train["valid_every"] = validation.eval_interval
        train["valid_samples"] = validation.eval_iters * train["global_batch_size"]
    if not model.calculate_per_token_loss:
        notes.append(
            "Every token has the same weight in the loss, as with --calculate-per-token-loss."
        )
    slots = expert_slots(model) if model.num_moe_experts else 1
    return {
        "script": {"calls_pretrain": True},
        "parallel": {
            "tensor": tensor,
            "pipeline": pipeline,
            "virtual_pipeline": model.virtual_pipeline_model_parallel_size or 1,
            "replicas": replicas,
            "sequence_parallel": model.sequence_parallel,
            "context": model.context_parallel_size,
            "expert": slots if slots > tensor else 1,
        },
        "model": {
            "transformer_impl": model.transformer_impl,
            "recompute_granularity": model.recompute_granularity,
        },
        "train": train,
        "checkpoint": _checkpoints(container.checkpoint, notes),
        **({"rerun": {"tolerance": 0.0}} if model.deterministic_mode else {}),
    }


def expert_slots(given: Any) -> int:
    """Return the EP size times the experts' TP size, from Megatron's arguments or configuration."""
    within = given.expert_tensor_parallel_size or given.tensor_model_parallel_size
    return int(given.expert_model_parallel_size * within)


def least_workers(given: Any) -> int:
    """Return the smallest world size that fits the given TP, CP, EP and PP sizes."""
    sharing = given.tensor_model_parallel_size * given.context_parallel_size
    return int(max(sharing, expert_slots(given)) * given.pipeline_model_parallel_size)


def _problems(container: Any) -> Iterator[str]:
    scheduler = container.scheduler
    if (name := container.optimizer.optimizer) != "adam":
        yield f"--optimizer {name}: everstep's loop has only AdamW. Use --optimizer adam."
    if scheduler.start_weight_decay != scheduler.end_weight_decay:
        yield "--start-weight-decay: Weight decay must be constant. Use only --weight-decay."
    if not container.optimizer.decoupled_weight_decay:
        yield "decoupled_weight_decay: Weight decay is always decoupled. Set it to True."
    if scheduler.lr_warmup_init:
        yield "--lr-warmup-init: Not supported. Remove it. The warmup always starts at 0."
    if not (container.train.train_iters or container.train.train_samples):
        yield "--train-iters: The flag is missing. Give it or --train-samples."
    if container.optimizer.lr is None:
        yield "--lr: The flag is missing. Give the peak learning rate."


def start_calculator(train: Any, replicas: int, length: int) -> Any:
    """Start Megatron's microbatch calculator, and return its module."""
    from megatron.core import num_microbatches_calculator as sizes

    sizes.reconfigure_num_microbatches_calculator(
        rank=0,
        rampup_batch_size=train.rampup_batch_size,
        global_batch_size=train.global_batch_size,
        micro_batch_size=train.micro_batch_size,
        data_parallel_size=replicas,
        step_batch_size_schedule=train.step_batch_size_schedule,
        seq_length=length,
    )
    return sizes


def _batches(train: Any, replicas: int, length: int) -> dict[str, Any]:
    """Compute the number of steps and the batch size ramp with Megatron's microbatch calculator."""
    sizes = start_calculator(train, replicas, length)

    def size_after(samples: int) -> int:
        sizes.update_num_microbatches(samples, consistency_check=False)
        return int(sizes.get_current_global_batch_size())

    full, samples, steps = size_after(10**18), 0, 0
    ramp: list[dict[str, int]] = []
    while (size := size_after(samples)) != full:
        if steps == train.train_iters or samples >= (train.train_samples or 10**18):
            break
        if not ramp or ramp[-1]["samples"] != size:
            ramp.append({"samples": size, "steps": 0})
        ramp[-1]["steps"] += 1
        samples, steps = samples + size, steps + 1
    if train.rampup_batch_size and not ramp:
        raise ModelRefused(
            "--rampup-batch-size: This Megatron version ignores the flag. Use "
            "--step-batch-size-schedule."
        )
    if train.train_samples:
        steps += max(0, train.train_samples - samples) // full
    return {
        "steps": steps if train.train_samples else train.train_iters,
        "global_batch_size": full,
        "micro_batch_size": train.micro_batch_size,
        "batch_ramp": ramp,
    }


def _schedule(container: Any, train: dict[str, Any]) -> dict[str, Any]:
    scheduler, optimizer, batch = (
        container.scheduler,
        container.optimizer,
        train["global_batch_size"],
    )

    def batches(name: str) -> float:
        samples, steps = (getattr(scheduler, f"lr_{name}_{unit}") for unit in ("samples", "iters"))
        return float(samples / batch if samples else steps or 0)

    decay = batches("decay") or (container.train.train_samples or 0) / batch or train["steps"]
    lengths = {
        "decay_steps": decay,
        "warmup_steps": round((scheduler.lr_warmup_fraction or 0) * decay, 6) or batches("warmup"),
        "lr_wsd_decay_steps": batches("wsd_decay"),
    }
    # Megatron versions differ in whether --train-iters accounts for the smaller batches of a ramp.
    resolved = getattr(scheduler, "lr_decay_steps", None)
    follows = train["batch_ramp"] and resolved and abs(resolved - decay * batch) >= 1
    least = optimizer.min_lr or 0.0
    decoupled = {
        "parameters": ["*word_embeddings*", "output_layer*"],
        "learning_rate": optimizer.decoupled_lr,
        "min_learning_rate": least if (own := optimizer.decoupled_min_lr) is None else own,
    }
    return {
        **{
            n: length if length % 1 else int(length)
            for n, length in lengths.items()
            if length or "warm" in n
        },
        **({"schedule_follows_ramp": True} if follows else {}),
        "schedule_by_samples": True,
        "learning_rate": optimizer.lr,
        "min_learning_rate": least,
        "lr_decay_style": scheduler.lr_decay_style,
        "lr_wsd_decay_style": scheduler.lr_wsd_decay_style,
        "parameter_groups": [decoupled] if optimizer.decoupled_lr else [],
    }


def _checkpoints(given: Any, notes: list[str]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for path in filter(None, (given.save, given.load, given.pretrained_checkpoint)):
        if "://" in str(path):
            raise ModelRefused(
                f"{path} is a URL. Give a directory, or use --set checkpoint.location for a URL."
            )
    if given.save:
        found = {"location": str(Path(given.save).absolute()), "every_steps": given.save_interval}
        # Megatron keeps all checkpoints by default.
        found["keep_every"] = getattr(given, "save_retain_interval", None) or given.save_interval
    for source, is_meant in ((given.load, given.finetune), (given.pretrained_checkpoint, True)):
        folder = Path(source or "").absolute()
        is_megatrons = (folder / TRACKER).exists() or (folder / "metadata.json").exists()
        if not source or (str(folder) == found.get("location") and not is_megatrons):
            continue
        if not is_meant and not any(folder.glob("*")):
            notes.append(
                f"--load: {source} is empty, so the weights are initialized randomly, as in "
                "Megatron."
            )
        elif is_meant:
            return found | {"initial": f"megatron:{folder}" if is_megatrons else str(folder)}
        else:
            raise ModelRefused(
                f"--load: everstep's loop would load only the weights of {source}, and restart the "
                "step count, the data and the schedule. Add --finetune if you intend that. An "
                "everstep run resumes from --save."
            )
    return found
