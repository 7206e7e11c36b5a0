"""JOB FROM TO: megatron-core's own GPTModel at TP2 loads a checkpoint, and saves it again."""

import multiprocessing
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from megatron.core import dist_checkpointing, parallel_state
from megatron.core.dist_checkpointing.optimizer import (
    get_param_id_to_sharded_param_map,
    optim_state_to_sharding_state,
)
from megatron.core.dist_checkpointing.strategies import filesystem_async
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_decoder_block_spec

from everstep.ntp.uneven.model.latent import whole_linear
from everstep.trainer.config.file import load
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of

job, source, target = sys.argv[1:]
Path(target).mkdir()
child = os.fork()
# Its writer would start this file anew for a queue, and needs psutil for a line of its log.
manager = multiprocessing.get_context("fork").Manager()
filesystem_async._get_write_results_queue = manager.Queue
filesystem_async._process_memory = int
dist.init_process_group("gloo", f"file://{target}.store", rank=int(not child), world_size=2)
parallel_state.initialize_model_parallel(2)
config = definition_of(request_of(load(Path(job)))).config
config.tensor_model_parallel_size = config.expert_tensor_parallel_size = 2
config.use_cpu_initialization, config.params_dtype = True, torch.float64
torch.cuda.synchronize = torch.cuda.Stream = lambda *_, **__: None
torch.cuda.current_device = lambda: "cpu"
# Latent attention asks for classes that only Transformer Engine has.
whole_linear()
# Local layers refuse it, and it changes no tensor.
config.layernorm_zero_centered_gamma = False
# As with the flags beside the export, which have no pattern if every layer has experts.
if isinstance(config.moe_layer_freq, list) and all(config.moe_layer_freq):
    config.moe_layer_freq = 1
block = get_gpt_decoder_block_spec(config, False, normalization="RMSNorm")
if config.multi_latent_attention:
    # The local core has no tensors, and cannot be built for it.
    for layer in block.layer_specs:
        layer.submodules.self_attention.submodules.core_attention = torch.nn.Identity
model = GPTModel(
    config,
    block,
    config.vocab_size,
    16,
    position_embedding_type="rope",
    share_embeddings_and_output_weights=config.share_embeddings_and_output_weights,
).double()
optimizer = torch.optim.Adam(model.parameters())
for each in model.parameters():
    each.grad = torch.zeros_like(each)
optimizer.step()


def sharded():
    found = {"model": model.sharded_state_dict()}
    if b"optimizer.state" in Path(source, ".metadata").read_bytes():
        state = optimizer.state_dict()
        places = get_param_id_to_sharded_param_map(found["model"], model.parameters())
        optim_state_to_sharding_state(state, places, exclude_keys=("step",))
        found["moments"] = state["state"]
    return found


loaded = dist_checkpointing.load(sharded(), source)
model.load_state_dict(loaded["model"])
for number, moments in loaded.get("moments", {}).items():
    optimizer.state[optimizer.param_groups[0]["params"][number]].update(moments)
dist_checkpointing.save(sharded(), target)
manager.shutdown()
if child:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
