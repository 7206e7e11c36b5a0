"""Stands in for the script in a warm-up: calls Megatron's `pretrain` with a `Recipe`.

Megatron builds the model, its buffers and its optimizer as for the job. The tokens are made up, so
there is no tokenizer and no data set. Only the data's files are opened, for the job to use.
"""

from __future__ import annotations

import os
import random
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from everstep.trainer.base.errors import CannotStay
from everstep.trainer.features.warm_up.recipe import Recipe
from everstep.trainer.hooks import arguments, hooks, library
from everstep.trainer.hooks.arguments import VALIDATE
from everstep.trainer.hooks.bridge import config as bridge_config
from everstep.trainer.hooks.dispatchers import without_flex
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import imported_version
from everstep.trainer.hooks.wrapping import Call


class MadeUp:
    """The hooks that answer for the command line, the tokenizer and the data loaders."""

    def __init__(self, recipe: Recipe, open_data: Callable[[], None]) -> None:
        self._recipe = recipe
        self._open_data = open_data

    def parse(self, _: Call) -> Any:
        return self._recipe.args

    def skip(self, _: Call) -> None:
        """Leave out what the real rank has done to the settings already."""

    def build_bridge_tokenizer(self, _: Call) -> object:
        return SimpleNamespace(vocab_size=self._recipe.container.model.vocab_size)

    def choose_bridge_vocabulary(self, _: Call) -> tuple[int, bool]:
        model = self._recipe.container.model
        return model.vocab_size, model.should_pad_vocab

    def build_iterators(self, _: Call) -> tuple[None, None, None]:
        self._open_data()
        loop = library.current()
        for holder in loop.parsed_arguments(), loop.counters():
            vars(holder).update(do_train=True, do_valid=False, do_test=False)
        return None, None, None


_NAME = "warming up without the script"
_COLD = "Spares stay cold."
_SETUP = "megatron.bridge.training.setup"

MADE_UP: Final = Feature(
    _NAME,
    _COLD,
    inner_hooks={
        MadeUp: {
            "megatron.training.arguments:parse_args": MadeUp.parse,
            VALIDATE: MadeUp.skip,
            "megatron.training.global_vars:_build_tokenizer": MadeUp.skip,
            "build_train_valid_test_data_iterators": MadeUp.build_iterators,
        }
    },
)

BRIDGE_MADE_UP: Final = Feature(
    _NAME,
    _COLD,
    inner_hooks={
        MadeUp: {
            bridge_config.VALIDATE: MadeUp.skip,
            f"{_SETUP}:build_tokenizer": MadeUp.build_bridge_tokenizer,
            f"{_SETUP}:_validate_and_set_vocab_size": MadeUp.choose_bridge_vocabulary,
            "build_train_valid_test_data_iterators": MadeUp.build_iterators,
        }
    },
)


def pretrain(recipe: Recipe, open_data: Callable[[], None]) -> None:
    """Train as the rank that the variables name, until a hook ends that. Raises CannotStay."""
    feature = BRIDGE_MADE_UP if recipe.args is None else MADE_UP
    if why := feature.why_off():
        raise CannotStay(why)
    hooks.install([feature])
    hooks.attach(MadeUp(recipe, open_data))
    os.environ.update(recipe.variables)
    with _restoring_torch():
        torch.use_deterministic_algorithms(recipe.is_deterministic)
        if recipe.args is None:
            _pretrain_with_bridge(recipe.container)
        else:
            _pretrain_with_megatron_lm(recipe)


@contextmanager
def _restoring_torch() -> Iterator[None]:
    """Restore what the undo of a run leaves, since a script may draw numbers before its seed."""
    python = random.getstate()
    numpy = np.random.get_state()
    was_deterministic = torch.are_deterministic_algorithms_enabled()
    try:
        with torch.random.fork_rng([int(os.environ["LOCAL_RANK"])]):
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)
        torch.use_deterministic_algorithms(was_deterministic)


def _pretrain_with_megatron_lm(recipe: Recipe) -> None:
    from megatron.core.enums import ModelType
    from megatron.training import arguments as parser
    from megatron.training import global_vars, training

    given = {"model_provider": _build_gpt if recipe.has_provider else None}
    view = library.view_of(recipe.args, recipe.container)
    changes = _changes(view)
    arguments.edit(recipe.args, lambda flags: vars(flags).update(changes))
    if recipe.container is not None:
        given["cfg_container"] = recipe.container
        parser.parse_and_validate_args()
        if hasattr(global_vars, "set_run_config"):
            global_vars.set_run_config(recipe.container)
        if imported_version() == (0, 20) and hasattr(global_vars, "initialize_runtime_services"):
            # Only 0.20.1 leaves this to the script.
            global_vars.initialize_runtime_services(recipe.args, training=True)
    training.pretrain(
        train_valid_test_dataset_provider=lambda sizes, vp_stage=None: None,
        model_type=ModelType.encoder_or_decoder,
        forward_step_func=_forward_step,
        **given,
    )


def _pretrain_with_bridge(config: Any) -> None:
    from megatron.bridge.training.pretrain import pretrain

    bridge_config.set_flags(config, _changes(bridge_config.flags_of(config)))
    # With these, Bridge itself would read the data set.
    config.train.num_epochs = None
    config.dataset.dataloader_type = "single"
    pretrain(config, _forward_step)


def _changes(flags: Namespace) -> dict[str, object]:
    """Return the flags that differ from rank 0's: a short iteration, and no peer's memory."""
    stages = flags.pipeline_model_parallel_size
    ranks = flags.tensor_model_parallel_size * flags.context_parallel_size * stages
    samples = flags.micro_batch_size * (int(os.environ["WORLD_SIZE"]) // ranks)
    # Later microbatches use the kernels of the second. More than the job's might not fit.
    microbatches = min(2, max(1, flags.global_batch_size // samples))
    if flags.virtual_pipeline_model_parallel_size:
        microbatches = vars(flags).get("microbatch_group_size_per_vp_stage") or stages
    return {
        "rank": int(os.environ["RANK"]),
        "local_rank": int(os.environ["LOCAL_RANK"]),
        "global_batch_size": microbatches * samples,
        "rampup_batch_size": None,
        "step_batch_size_schedule": None,
        "iterations_to_skip": [],
        "use_checkpoint_args": False,
        "tp_comm_overlap": False,
        **without_flex(vars(flags)),
    }


def _build_gpt(config: Any = None, **placement: Any) -> Any:
    from megatron.core.models.gpt import GPTModel, gpt_layer_specs
    from megatron.training.arguments import core_transformer_config_from_args

    args = library.current().parsed_arguments()
    config = config or core_transformer_config_from_args(args)
    has_engine = args.transformer_impl == "transformer_engine"
    chunk = {"vp_stage": placement.get("vp_stage")}
    layers = gpt_layer_specs.get_gpt_decoder_block_spec(config, has_engine, **chunk)
    if args.mtp_num_layers:
        placement["mtp_block_spec"] = gpt_layer_specs.get_gpt_mtp_block_spec(
            config, layers, has_engine, **chunk
        )
    return GPTModel(
        config,
        layers,
        args.padded_vocab_size,
        args.max_position_embeddings,
        share_embeddings_and_output_weights=not args.untie_embeddings_and_output_weights,
        position_embedding_type=args.position_embedding_type,
        rotary_percent=args.rotary_percent,
        **placement,
    )


def _forward_step(data_iterator: None, model: Any, return_schedule_plan: bool = False) -> Any:
    from megatron.core.utils import get_attr_wrapped_model

    flags = library.current().arguments()
    shape = flags.micro_batch_size, flags.seq_length // flags.context_parallel_size
    tokens = torch.randint(get_attr_wrapped_model(model, "vocab_size"), shape, device="cuda")
    positions = torch.arange(shape[1], device="cuda").repeat(shape[0], 1)
    mask = torch.ones(shape, device="cuda")
    forward = model.build_schedule_plan if return_schedule_plan else model
    output = forward(tokens, positions, None, labels=tokens.clone(), loss_mask=mask)
    return output, partial(_loss, mask)


def _loss(mask: Tensor, losses: Tensor) -> tuple[Tensor, Tensor, dict[str, Tensor]]:
    loss = (losses.float() * mask).sum()
    tokens = mask.sum().int()
    return loss, tokens, {"lm loss": torch.stack([loss.detach(), tokens])}
