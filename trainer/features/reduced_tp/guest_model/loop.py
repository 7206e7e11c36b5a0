"""Runs Megatron's `pretrain` in a reduced-TP guest replica, which only computes gradients.

A guest builds the model and the data loaders. It has no optimizer, and never loads, saves,
evaluates or logs. It receives the weights of each step from the replicas at full TP.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NoReturn, Protocol

from torch import Tensor

from everstep.trainer.base.errors import GuestUnfit
from everstep.trainer.features.reduced_tp.guest_model import fp8, loop_changes
from everstep.trainer.features.reduced_tp.guest_model.metrics import Reports
from everstep.trainer.features.reduced_tp.guest_model.steps import NEVER_REDUCED
from everstep.trainer.features.snapshots.training_state.state import Progress, counters
from everstep.trainer.hooks import arguments, library
from everstep.trainer.hooks.dispatchers import without_flex
from everstep.trainer.hooks.setup_results import stock_results
from everstep.trainer.hooks.wrapping import Call

_CHANGED: Final[dict[str, Any]] = {
    # Only the full replicas write checkpoints and logs.
    "load": None,
    "pretrained_checkpoint": None,
    "save": None,
    "async_save": False,
    "moe_use_upcycling": False,
    "perform_initialization": False,
    "log_progress": False,
    "tensorboard_dir": None,
    "wandb_project": "",
    "enable_one_logger": False,
    "config_logger_dir": "",
    # A rerun needs all ranks of the job.
    "rerun_mode": "disabled",
    "error_injection_rate": 0,
    # These hide communication among replicas, of which a guest has little.
    "overlap_grad_reduce": False,
    "overlap_param_gather": False,
    "overlap_param_gather_with_optimizer_step": False,
    "align_param_gather": False,
    "num_distributed_optimizer_instances": 1,
    "expert_num_distributed_optimizer_instances": None,
    "nccl_ub": False,
    "use_sharp": False,
    "sharp_enabled_group": None,
    # These need the sizes of the full replicas, or bypass the model's forward method.
    "tp_comm_overlap": False,
    "defer_embedding_wgrad_compute": False,
    "overlap_moe_expert_parallel_comm": False,
    "delay_wgrad_compute": False,
}
"""The Megatron arguments that override the script's in a reduced-TP guest replica. Not every
Megatron version has all of them. `limits` lists the arguments that such a replica can
neither support nor override."""
_SEED_STRIDE: Final = 1_000_003
"""The distance between seeds, which exceeds all per-rank offsets that Megatron adds to a seed."""


class _Reduced(BaseException):
    """Raised to leave `finalize_model_grads` once Megatron has reduced a guest's gradients."""


class Listener(Protocol):
    """The callbacks from `pretrain` in a reduced-TP guest replica, in the order of their calls."""

    def model_built(self, model: list[Any]) -> Progress:
        """Handle the newly built model, and return the step and sample counts to start from."""

    def train(self) -> NoReturn:
        """Run the steps of a reduced-TP guest replica, in place of Megatron's training loop."""


class GuestLoop:
    """Patches Megatron's `pretrain` for a reduced-TP replica, which only computes gradients.

    Attach this object before the script runs. `wrap` is a decorator for Megatron's forward-backward
    function.
    """

    def __init__(self, listener: Listener, wrap: Callable[[Any], Any]) -> None:
        from megatron.training import training

        self._listener = listener
        self._wrap = wrap
        self._training = training
        self._given: dict[str, Any] = {}

    def advance_to(self, progress: Progress, guest: int) -> int:
        """Set the sample counters, data iterator and random seed for the step at `progress`.

        Returns the step's number of microbatches per replica at the job's original size. Dropout
        gets different masks in each step and in each reduced-TP `guest`.
        """
        from megatron.core import num_microbatches_calculator as batches
        from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed

        consumed = counters().consumed_train_samples
        while consumed < progress.counters["consumed_train_samples"]:
            # The full replicas have skipped a step because of --iterations-to-skip.
            batches.update_num_microbatches(consumed, consistency_check=False)
            self._skip_step()
            consumed += batches.get_current_global_batch_size()
        self._set_progress(progress)
        args = library.current().arguments()
        seed = (args.seed * _SEED_STRIDE + progress.step) * _SEED_STRIDE + guest
        stage = self._training.mpu.get_pipeline_model_parallel_rank()
        model_parallel_cuda_manual_seed((seed * _SEED_STRIDE + 100 * stage) % 2**62)
        return int(batches.get_num_microbatches())

    def follow(self, changes: bytes) -> None:
        """Make the `changes` that the loop of the full replicas has made since the last step."""
        loop_changes.follow(changes, self._given["model"], self._given["forward_step_func"])

    def compute(
        self, loss_scale: Tensor, added_tokens: int, keep_counts: Callable[[Tensor | None], None]
    ) -> Reports:
        """Run the step's microbatches, and reduce the gradients within the guest.

        The script's `finalize_model_grads` runs only up to the end of Megatron's reductions. What
        follows, such as the division by the tokens or a script's own clipping, is for the gradient
        of the global batch, which the full replicas have. `keep_counts` gets this rank's tokens.
        """
        from megatron.core import num_microbatches_calculator as batches

        given = self._given
        config = given["config"]
        model = given["model"]

        def finalize(chunks: list[Any], tokens: Tensor | None = None, **kwargs: Any) -> None:
            keep_counts(tokens)
            with suppress(_Reduced):
                given["finalize"](chunks, tokens, **kwargs)
                raise GuestUnfit(NEVER_REDUCED)

        config.finalize_model_grads_func = finalize
        config.grad_scale_func = lambda loss: loss_scale * loss
        for chunk in model:
            if chunk.ddp_config.use_distributed_optimizer:
                chunk.start_param_sync(force_sync=True)
            chunk.zero_grad_buffer()
        return self._run_schedule(batches.get_num_microbatches(), added_tokens)

    def count_step(self, samples: int) -> None:
        """Add a step's samples, so that `advance_to` can tell whether others were skipped."""
        counters().consumed_train_samples += samples

    def end_reductions(self, call: Call) -> NoReturn:
        call()
        raise _Reduced

    def change_arguments(self, call: Call) -> Any:
        validated = call()
        arguments.edit(call.arguments["args"], _override)
        return validated

    def without_optimizer(self, _: Call) -> None:
        """Build no optimizer."""

    def without_scheduler(self, _: Call) -> None:
        """Build no LR scheduler, but still convert --train-samples to iterations.

        Up to version 0.20, Megatron does that conversion when it builds the scheduler.
        """
        if hasattr(self._training, "update_train_iters"):
            self._training.update_train_iters(self._training.get_args())

    def set_up(self, call: Call) -> Any:
        built = call()
        self._set_progress(self._listener.model_built(stock_results(built)[0]))
        return built

    def train(self, call: Call) -> NoReturn:
        given = call.arguments
        finalize = given["config"].finalize_model_grads_func or self._training.finalize_model_grads
        self._train(given | {"finalize": finalize})

    def _train(self, given: dict[str, Any]) -> NoReturn:
        self._given = given
        for chunk in given["model"]:
            chunk.train()
            # The padding must be zero, whatever the script has initialized since the set-up.
            for parameter in chunk.parameters():
                parameter.detach().zero_()
        self._listener.train()

    def _set_progress(self, progress: Progress) -> None:
        """Set this rank's iteration and sample counters to those of the replicas at full TP."""
        from megatron.core.num_microbatches_calculator import update_num_microbatches

        vars(counters()).update(progress.counters)
        library.current().arguments().curr_iteration = progress.curr_iteration
        update_num_microbatches(counters().consumed_train_samples, consistency_check=False)

    def _skip_step(self) -> None:
        self._training.dummy_train_step(self._given["train_data_iterator"])

    def _run_schedule(self, microbatches: int, added_tokens: int) -> Reports:
        args = library.current().arguments()
        given = self._given
        reports: Reports = self._wrap(self._training.get_forward_backward_func())(
            forward_step_func=given["forward_step_func"],
            data_iterator=given["train_data_iterator"],
            model=given["model"],
            num_microbatches=microbatches,
            seq_length=args.seq_length + added_tokens,
            micro_batch_size=args.micro_batch_size,
            forward_only=False,
        )
        return reports


def _override(args: Namespace) -> None:
    flags = vars(args)
    flags.update({name: value for name, value in overrides(flags).items() if name in flags})


def overrides(args: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments, other than sizes, that replace the script's `args` in a guest."""
    # The flex dispatcher has kernels only for some numbers of ranks.
    return _CHANGED | fp8.guest_flags(args) | without_flex(args)
