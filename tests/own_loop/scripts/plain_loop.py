"""Trains a script in one process, as a reference for everstep.

The model, the schedule, the batch sizes and the learning rates are megatron-core's, and Adam is
torch's. Only the initial weights come from everstep.
"""

import runpy
import sys

import msgspec
import stock
import torch
from dense import named

from everstep.ntp.layout.geometry import full_layout
from everstep.ntp.layout.model_metadata import ModelMetadata
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.trainer.own_loop.script.container import start_calculator
from everstep.trainer.own_loop.script.running import _stand_in_for_a_gpu
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.shard_state import ShardState

LOCAL = "--transformer-impl local --no-rope-fusion --no-persist-layer-norm --no-one-logger"
LOCAL += " --no-gradient-accumulation-fusion --no-masked-softmax-fusion --no-bias-dropout-fusion"
LOCAL += " --no-bias-gelu-fusion --no-bias-swiglu-fusion --calculate-per-token-loss"


def losses(question):
    """The mean loss of each step of a command line, for the model of this description."""
    import megatron.training

    line, model = msgspec.json.decode(question, type=tuple[list[str], ModelMetadata])
    prepare()
    stock.begin()
    _stand_in_for_a_gpu()
    found = []
    megatron.training.pretrain = lambda *args, **_: found.extend(_steps(model, *args))
    sys.argv = [*line, *LOCAL.split()]
    runpy.run_path(line[0], run_name="__main__")
    return found


def _steps(description, config, datasets, _kind, forward_step):
    from megatron.core import num_microbatches_calculator as sizes
    from megatron.core.pipeline_parallel import get_forward_backward_func
    from megatron.core.process_groups_config import ProcessGroupCollection
    from megatron.training import global_vars, training

    args = global_vars.get_args()
    if hasattr(global_vars, "initialize_runtime_services"):
        start_calculator(config.train, 1, args.seq_length)
        config.finalize()
        sizes.destroy_num_microbatches_calculator()
        global_vars.initialize_runtime_services(args, training=True)
    vars(config.model.transformer).update(use_cpu_initialization=True, params_dtype=torch.float64)
    groups = ProcessGroupCollection.use_mpu_process_groups()
    model = config.model.get_builder_cls()(config.model).build_model(groups).double()
    whole = full_layout(description.counts, 1, 1).replicas[0]
    state = ShardState(description.tensors, whole, 0, torch.float64, torch.device("cpu"))
    initialize(state, args.seed, args.init_method_std, args.num_layers)
    stock.take_weights(model, named(state.shards, state.master))

    def group(parameter):
        is_apart = args.decoupled_lr and hasattr(parameter, "is_embedding_or_output_parameter")
        rates = {"max_lr": args.decoupled_lr} if is_apart else {}
        return {"params": [parameter], "wd_mult": float(parameter.ndim > 1), **rates}

    betas = args.adam_beta1, args.adam_beta2
    adam = torch.optim.AdamW(map(group, model.parameters()), betas=betas, eps=args.adam_eps)
    scheduler = training.get_optimizer_param_scheduler(adam)
    samples, used = args.train_samples or args.train_iters * args.global_batch_size, 0
    data = iter(torch.utils.data.DataLoader(datasets([samples, 8, 8])[0], args.micro_batch_size))
    while used + (size := sizes.get_current_global_batch_size()) <= samples:
        args.curr_iteration = getattr(args, "curr_iteration", -1) + 1
        adam.zero_grad()
        reports = get_forward_backward_func()(
            forward_step_func=forward_step,
            data_iterator=data,
            model=model,
            num_microbatches=sizes.get_num_microbatches(),
            seq_length=args.seq_length,
            micro_batch_size=args.micro_batch_size,
        )
        loss, tokens = sum(next(iter(each.values())).double() for each in reports)
        for parameter in model.parameters():
            parameter.grad /= tokens
        torch.nn.utils.clip_grad_norm_(model.parameters(), args.clip_grad)
        adam.step()
        scheduler.step(size)
        sizes.update_num_microbatches(used := used + size)
        yield float(loss / tokens)
