"""The baseline: megatron-core's own model, DDP, optimizer and schedule, without everstep.

    python -m benchmarks.overhead.stock FOLDER

The job is read from FOLDER. Each step adds a line to steps.jsonl there, and each rank writes a
result file.

Transformer Engine is not needed. torch's RMSNorm and fused attention replace its modules. On GPUs,
torch's fused AdamW and foreach functions replace its multi-tensor kernels.
"""

from __future__ import annotations

import json
import multiprocessing
import sys
import time
import warnings
from importlib import import_module
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.overhead import jobs, without_cuda
from benchmarks.overhead.jobs import Job
from benchmarks.overhead.metered import MeteredSteps

BUCKET_ELEMENTS = 40_000_000
"""Megatron's default bucket size."""


def main() -> None:
    """Fork the ranks after the imports, and end them all if one fails."""
    folder = Path(sys.argv[1])
    job = Job(**json.loads((folder / jobs.JOB_FILE).read_text()))
    warnings.simplefilter("ignore")
    for name in ("models.gpt", "optimizer"):
        import_module(f"megatron.core.{name}")
    process = multiprocessing.get_context("fork").Process
    ranks = [
        process(target=_train, args=(job, rank, folder), daemon=True)
        for rank in range(jobs.REPLICAS)
    ]
    for worker in ranks:
        worker.start()
    while running := [worker.sentinel for worker in ranks if worker.exitcode is None]:
        wait(running)
        if any(worker.exitcode for worker in ranks):
            break
    sys.exit(any(worker.exitcode != 0 for worker in ranks))


def _train(job: Job, rank: int, folder: Path) -> None:
    from megatron.core.pipeline_parallel import get_forward_backward_func

    device = _join(job, rank, folder)
    model, optimizer = _build(job, device)
    draws = torch.Generator().manual_seed(rank)
    tokens = torch.randint(jobs.VOCABULARY, (1, job.length + 1), generator=draws).to(device)

    def forward(_data: None, model: Any) -> tuple[Tensor, Any]:
        losses = model(tokens[:, :-1], None, None, labels=tokens[:, 1:].contiguous())
        return losses, lambda losses: (losses.mean() / jobs.REPLICAS, {})

    metered, ended_at = MeteredSteps(), []
    for step in range(job.steps):
        if job.is_counted:
            metered.begin_step(step)
        model.zero_grad_buffer()
        optimizer.zero_grad()
        get_forward_backward_func()(
            forward_step_func=forward,
            data_iterator=None,
            model=model,
            num_microbatches=jobs.MICRO_BATCHES,
            seq_length=job.length,
            micro_batch_size=1,
        )
        _, norm, _ = optimizer.step()
        assert 0 < norm < 1e3, f"the gradient norm of step {step} is {norm}"
        ended_at.append(time.monotonic())
        if rank == 0:
            with (folder / "steps.jsonl").open("a") as lines:
                lines.write(f"{step}\n")
    parameters = sum(param.numel() for param in model.parameters())
    result = {"parameters": parameters, "ended_at": ended_at, "counts": metered.counts}
    (folder / jobs.RESULT_FILE.format(rank)).write_text(json.dumps(result))
    dist.barrier()


def _join(job: Job, rank: int, folder: Path) -> torch.device:
    from megatron.core import parallel_state
    from megatron.core.tensor_parallel import random

    torch.set_num_threads(1)
    if job.is_counted:
        torch.cuda.set_device(rank)
        _use_fused_kernels()
    else:
        without_cuda.install()
    dist.init_process_group(
        "nccl" if job.is_counted else "gloo",
        store=dist.FileStore(str(folder / "store"), jobs.REPLICAS),
        rank=rank,
        world_size=jobs.REPLICAS,
    )
    parallel_state.initialize_model_parallel(
        expert_model_parallel_size=job.expert, create_gloo_process_groups=False
    )
    # No random numbers are needed, because there is no dropout.
    random.initialize_rng_tracker(inference_rng_tracker=True)
    return torch.device("cuda", rank) if job.is_counted else torch.device("cpu")


def _use_fused_kernels() -> None:
    from megatron.core.optimizer import clip_grads

    def norm(_chunk: int, _flag: Tensor, lists: Any, _of_each: bool) -> tuple[Tensor, None]:
        return torch.stack(torch._foreach_norm(lists[0])).norm().reshape(1), None

    def scale(_chunk: int, _flag: Tensor, lists: Any, factor: float) -> None:
        torch._foreach_mul_(lists[0], factor)

    clip_grads.l2_norm_impl, clip_grads.multi_tensor_scale_impl = norm, scale
    plain = torch.optim.AdamW.__init__
    torch.optim.AdamW.__init__ = lambda *args, **kwargs: plain(*args, **kwargs | {"fused": True})  # type: ignore[method-assign]


def _build(job: Job, device: torch.device) -> tuple[Any, Any]:
    """Return the model wrapped in DDP, and its optimizer."""
    from megatron.core import distributed, optimizer
    from megatron.core.transformer.module import Float16Module

    model = _model(job).to(device)
    config, is_sharded = model.config, job.shards_optimizer
    sharding = {"use_distributed_optimizer": is_sharded, "overlap_param_gather": is_sharded}
    settings = distributed.DistributedDataParallelConfig(
        grad_reduce_in_fp32=True,
        overlap_grad_reduce=True,
        bucket_size=BUCKET_ELEMENTS // jobs.SCALE,
        **sharding,
    )
    model = Float16Module(config, model) if config.bf16 else model
    model = distributed.DistributedDataParallel(config, settings, model)
    for buffer in model.buffers + model.expert_parallel_buffers:
        for bucket in buffer.buckets:
            # The loss is divided instead. Tuned recipes save this pass by averaging within NCCL.
            bucket.gradient_scaling_factor = 1.0
    config.no_sync_func = model.no_sync
    config.finalize_model_grads_func = distributed.finalize_model_grads
    adam = optimizer.OptimizerConfig(
        lr=1e-3,
        weight_decay=jobs.WEIGHT_DECAY,
        clip_grad=jobs.CLIP_GRAD,
        bf16=config.bf16,
        params_dtype=config.params_dtype,
        **sharding,
    )
    return model, optimizer.get_megatron_optimizer(adam, [model], use_gloo_process_groups=False)


def _model(job: Job) -> Any:
    from megatron.core.models.gpt import GPTModel, gpt_layer_specs
    from megatron.core.transformer import TransformerConfig, transformer_block
    from megatron.core.transformer.moe import moe_utils

    # Without Transformer Engine, megatron-core 0.16 leaves this name undefined.
    vars(moe_utils).setdefault("te_general_gemm", None)
    experts = {
        "expert_model_parallel_size": job.expert,
        "moe_router_dtype": "fp32",
        "moe_token_dispatcher_type": "alltoall",
        "moe_router_load_balancing_type": "none",
    }
    config = TransformerConfig(
        **job.sizes,
        **(experts if job.expert > 1 else {}),
        gated_linear_unit=True,
        activation_func=torch.nn.functional.silu,
        add_bias_linear=False,
        normalization="RMSNorm",
        hidden_dropout=0,
        attention_dropout=0,
        bf16=job.is_counted,
        params_dtype=torch.bfloat16 if job.is_counted else torch.float32,
        use_cpu_initialization=True,
    )
    spec = gpt_layer_specs.get_gpt_layer_local_spec(num_experts=config.num_moe_experts)
    parts = spec.submodules
    parts.input_layernorm = parts.pre_mlp_layernorm = transformer_block.LayerNormImpl = _Norm
    parts.self_attention.submodules.core_attention = _Attention
    torch.manual_seed(0)
    return GPTModel(config, spec, jobs.VOCABULARY, job.length, position_embedding_type="rope")


class _Norm(torch.nn.RMSNorm):
    def __init__(self, config: Any, hidden_size: int, eps: float = 1e-5, **_: Any) -> None:
        super().__init__(hidden_size, eps=eps)


class _Attention(torch.nn.Module):
    def __init__(self, **_: Any) -> None:
        super().__init__()

    def forward(self, query: Tensor, key: Tensor, value: Tensor, _mask: None, **_: Any) -> Tensor:
        query, key, value = (tensor.permute(1, 2, 0, 3) for tensor in (query, key, value))
        context = torch.nn.functional.scaled_dot_product_attention(
            query, key, value, is_causal=True, enable_gqa=True
        )
        return context.permute(2, 0, 1, 3).flatten(2).contiguous()


if __name__ == "__main__":
    main()
