"""What everstep uses of Megatron to keep a replica running at reduced TP, as a guest."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.fewer_replicas.feature import REDUCTIONS_END
from everstep.trainer.features.reduced_tp.guest_model.loop import GuestLoop
from everstep.trainer.features.reduced_tp.guest_model.loop_changes import LoopChanges
from everstep.trainer.features.reduced_tp.guest_model.model import PaddedModel
from everstep.trainer.features.reduced_tp.guest_model.steps import StepsWithGuests, Vocabulary
from everstep.trainer.hooks import torch_names
from everstep.trainer.hooks.arguments import VALIDATE
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.layer_patterns import GPT_MODEL, HYBRID_MODEL
from everstep.trainer.hooks.names import in_module

_GRAPHS = "megatron.core.transformer.cuda_graphs"
_ROUTER = "megatron.core.transformer.moe.router:TopKRouter"

REDUCED_TP: Final = Feature(
    "reduced TP",
    without="A replica that loses a GPU is dropped, unless there is a spare.",
    hooks={
        # In the full replicas.
        StepsWithGuests: {
            "train_step(forward_backward_func, model)": StepsWithGuests.train_step,
            REDUCTIONS_END: StepsWithGuests.end_reductions,
        },
        LoopChanges: {
            "train(model, forward_step_func, train_data_iterator)": LoopChanges.train,
            "train_step(forward_step_func, data_iterator, forward_backward_func)": (
                LoopChanges.train_step
            ),
            REDUCTIONS_END: LoopChanges.end_reductions,
            "evaluate": LoopChanges.evaluate,
            "get_forward_backward_func": LoopChanges.look_up_schedule,
            f"{_GRAPHS}:TECudaGraphHelper.create_cudagraphs?": LoopChanges.capture_graphs,
            "megatron.core.pipeline_parallel.schedules:create_cudagraphs?": (
                LoopChanges.capture_graphs
            ),
        },
        # In a guest.
        GuestLoop: {
            REDUCTIONS_END: GuestLoop.end_reductions,
        },
    },
    uses=(
        "megatron.core.transformer.pipeline_parallel_layer_layout:PipelineParallelLayerLayout "
        "for pipeline_model_parallel_size",
        "megatron.core.fp8_utils:is_float8tensor for fp8 fp4",
        "megatron.core.tensor_parallel:all_to_all",
        "megatron.core.tensor_parallel:model_parallel_cuda_manual_seed",
        *in_module(
            "megatron.core.distributed.param_and_grad_buffer",
            "_ParamAndGradBucket.offset",
            "_ParamAndGradBuffer.data_parallel_group",
            "_ParamAndGradBuffer.param_index_map",
        ),
    ),
    of_torch=torch_names.FOR_GUESTS,
)

PADDED_ROUTERS: Final = Feature(
    "reduced TP for MoE layers",
    without=REDUCED_TP.without,
    hooks={
        PaddedModel: {
            f"{_ROUTER}.__init__(config)": PaddedModel.build_router,
            f"{_ROUTER}.forward(input, padding_mask)": PaddedModel.route,
        },
    },
    uses=(f"{_ROUTER}._maintain_float32_expert_bias", f"{_ROUTER}.local_tokens_per_expert"),
)


def _padding_of(model: str) -> Feature:
    """Declare the hooks in one model class. A Megatron that lacks it can still pad the other."""
    forward = f"{model}.forward"
    return Feature(
        f"reduced TP for {model.partition(':')[2]}",
        without=REDUCED_TP.without,
        hooks={
            Vocabulary: {f"{model}.__init__(vocab_size)": Vocabulary.build},
            PaddedModel: {
                f"{model}.__init__(config, vocab_size)": PaddedModel.build,
                f"{forward}(input_ids, attention_mask, labels, loss_mask)": PaddedModel.forward,
            },
        },
        # A script's wrapper of the model then sees neither padded inputs nor padded outputs.
        inside=(forward,),
        uses=(f"{model}.compute_language_model_loss(labels, logits)",),
    )


PADDED_GPT: Final = _padding_of(GPT_MODEL)
PADDED_HYBRID: Final = _padding_of(HYBRID_MODEL)

MEGATRON_LM_GUESTS: Final = Feature(
    "reduced TP on Megatron-LM's loop",
    without=REDUCED_TP.without,
    hooks={
        PaddedModel: {
            VALIDATE: PaddedModel.resize,
            "set_jit_fusion_options?": PaddedModel.warm_up,
            "warmup_training_kernels?": PaddedModel.warm_up,
        },
        GuestLoop: {
            VALIDATE: GuestLoop.change_arguments,
            "get_megatron_optimizer": GuestLoop.without_optimizer,
            "get_megatron_muon_optimizer?": GuestLoop.without_optimizer,
            "get_optimizer_param_scheduler": GuestLoop.without_scheduler,
            "setup_model_and_optimizer": GuestLoop.set_up,
            "train(config, model, forward_step_func, train_data_iterator)": GuestLoop.train,
        },
    },
    uses=(
        "_seqlen_stats_in_iteration from 0.18",
        "update_train_iters or megatron.training.config.container:update_train_iters",
        "finalize_model_grads",
    ),
)
