"""Runs a Megatron Bridge recipe on everstep's loop, by replacing Bridge's `pretrain`.

Bridge is not imported until the recipe calls that function.
"""

from __future__ import annotations

import inspect
import sys
from dataclasses import MISSING, fields
from functools import partial
from types import ModuleType
from typing import Any, NoReturn

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.own_loop.script import megatron_form as form
from everstep.trainer.own_loop.script.arguments import judge
from everstep.trainer.own_loop.script.container import least_workers, settings_of
from everstep.trainer.own_loop.script.whole_model import lone_groups
from everstep.trainer.script.recipe import train

SECTIONS = ("train", "validation", "optimizer", "scheduler", "ddp", "dist", "rng", "checkpoint")
LEFT_OUT = ("comm_overlap", "straggler", "nvrx_straggler")
REFUSED = {
    "ft": "everstep detects failures by itself.",
    "inprocess_restart": "everstep recovers from failures by itself.",
    "peft": "everstep's loop trains all weights. Adapters need --loop megatron.",
    "dpo": "everstep's loop calls the model only once per microbatch.",
}


def intercept(notes: list[str]) -> None:
    """Make a script's import of Bridge's `pretrain` return everstep's replacement."""
    module = ModuleType("megatron.bridge.training.pretrain")
    vars(module)["pretrain"] = partial(_pretrain, notes)
    sys.modules[module.__name__] = module


def _pretrain(
    notes: list[str], config: Any, forward_step_func: Any, callbacks: Any = None
) -> NoReturn:
    from megatron.bridge.data.utils import get_dataset_provider
    from megatron.bridge.training.callbacks import normalize_callbacks
    from megatron.bridge.training.config import runtime_config_update
    from megatron.bridge.training.state import GlobalState
    from megatron.bridge.training.tokenizers.tokenizer import build_tokenizer
    from megatron.bridge.training.utils.train_utils import prepare_forward_step_func

    model = getattr(config.model, "transformer", config.model)
    _judge(config, model, notes)
    form.fit_to_packages(model, notes)
    form.world_size(least_workers(model))
    runtime_config_update(config)
    tokenizer = build_tokenizer(config.tokenizer)
    if not config.model.vocab_size or getattr(config.tokenizer, "use_tokenizer_vocab_size", False):
        config.model.vocab_size, config.model.should_pad_vocab = tokenizer.vocab_size, True
    form.assign(config.dataset, {"tokenizer": tokenizer})
    settings = settings_of(config, model, config.model.seq_length, notes)
    settings["train"]["tensorboard"] = bool(config.logger.tensorboard_dir)
    settings["train"]["wandb"] = bool(config.logger.wandb_project)
    state, sets = GlobalState(), get_dataset_provider(config.dataset)
    state.cfg = config
    if "tokenizer" in inspect.signature(sets).parameters:
        sets = partial(sets, tokenizer=tokenizer)
    loss = form.loss_of(prepare_forward_step_func(forward_step_func, state), config.train)

    def stepped(whole: Any, batch: Any) -> Any:
        counts = {"step": whole.step, "consumed_train_samples": whole.samples_before}
        form.assign(state.train_state, counts)
        return loss(whole, batch)

    is_provider = model is config.model
    build = (
        partial(_provided, model) if is_provider else form.builder_of(config.model, lone_groups())
    )
    train(
        model=form.provider_of(build, model),
        loss=stepped,
        config=settings,
        on_step=form.on_step_of(normalize_callbacks(callbacks), settings["train"]["steps"]),
        **form.data_of(lambda sizes: sets(sizes, config.dataset), config.train, settings),
    )


def _provided(provider: Any) -> Any:
    from megatron.core.models.gpt.gpt_layer_specs import get_gpt_decoder_block_spec

    if provider.pre_wrap_hook or provider.post_wrap_hook:
        raise ModelRefused("everstep's loop does not run the model's wrap hooks. Use a layer spec.")
    if form.is_usual_spec(getattr(provider, "transformer_layer_spec", None)):
        provider.transformer_layer_spec = lambda config, vp_stage=None: get_gpt_decoder_block_spec(
            config, config.transformer_impl != "local", vp_stage=vp_stage
        )
    provider._pg_collection = lone_groups()
    return provider.provide(True, True, 0)


def _judge(config: Any, model: Any, notes: list[str]) -> None:
    """Reject unsupported values in Bridge's configuration, and reset the ignored fields."""
    for name, why in REFUSED.items():
        if getattr(config, name, None) is not None:
            raise ModelRefused(f"config.{name}: Not supported. Set it to None. {why}")
    overrides = type(config.optimizer_config_override_provider).__name__
    if overrides != "OptimizerConfigOverrideProvider":
        raise ModelRefused(
            f"everstep's loop does not support {overrides}. Use --set train.parameter_groups."
        )
    notes += [f"config.{name}: Ignored." for name in LEFT_OUT if getattr(config, name, None)]
    form.assign(config, dict.fromkeys(LEFT_OUT))
    if (order := getattr(config.dataset, "dataloader_type", None)) not in (None, "single"):
        raise ModelRefused(
            f"dataset.dataloader_type: The sample order of {order} depends on the parallel layout. "
            "Use single."
        )
    of_model = {field.name for field in fields(model)}
    for section, part in {**{n: getattr(config, n) for n in SECTIONS}, "model": model}.items():
        usual = {
            field.name: field.default for field in fields(part) if field.default is not MISSING
        }
        given = [name for name, value in usual.items() if getattr(part, name) != value]
        idle = judge(given, of_model, f"{section}.{{}}".format, notes)
        form.assign(part, {name: usual[name] for name in idle})
