"""Reads the settings of a user's training script, and tests its data and loss function.

This module serves jobs on everstep's own training loop. It runs in a subprocess that
`trainer.own_loop.launch.script_job` starts.
"""

from __future__ import annotations

import random
import sys
from fnmatch import fnmatchcase
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import numpy as np
import torch
from torch import Tensor

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.layout.stages import Chunk
from everstep.ntp.uneven.comm.communicator import CPU
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.measure import EXACT, FakeGroup, whole_slot
from everstep.ntp.uneven.model.pipeline import MicroBatch
from everstep.ntp.uneven.model.slot import Slot
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import SCRIPT_MODEL, Script
from everstep.trainer.config.train import USUALLY_UNDECAYED
from everstep.trainer.own_loop.launch.script_job import Read, Tried
from everstep.trainer.own_loop.model.provider import definition_of, settings_of
from everstep.trainer.own_loop.model.request import Request, request_of
from everstep.trainer.own_loop.model.revisions import refusals
from everstep.trainer.own_loop.script.passes import ScriptPasses
from everstep.trainer.own_loop.script.running import recipe_of
from everstep.trainer.own_loop.script.samples import open_script_data


def read(question: bytes) -> Read:
    """Return the job settings that a training script defines, without opening its data.

    `question` is a JSON-encoded `Script`, which has the script's path and arguments.
    """
    script = msgspec.json.decode(question, type=Script)
    recipe, notes = recipe_of(script)
    settings: dict[str, Any] = {"script": {"calls_pretrain": False}, "model": {}, "train": {}}
    settings |= msgspec.to_builtins(recipe.config, enc_hook=str)
    if recipe.model is None:
        return Read(settings, notes)
    if name := settings["model"].get("hf"):
        raise ModelRefused(
            f"{script.path} gives everstep.train both model= and model.hf ({name}). Remove "
            "model= to train the Hugging Face model."
        )
    settings["model"]["provider"] = SCRIPT_MODEL
    provided = recipe.model()
    config = provided[0] if isinstance(provided, tuple) else provided
    size = settings["model"].setdefault("vocab_size", getattr(config, "vocab_size", None) or 256)
    model = definition_of(Request({"vocab_size": size}, SCRIPT_MODEL, script=script))
    layers = settings["model"].get("transformer_impl")
    refused = refusals(settings_of(model), layers, bool(settings["script"].get("calls_pretrain")))
    notes += [f"A new run cannot start with {reason}" for reason in refused]
    with torch.device("meta"):
        built = build_chunk(model, EXACT, whole_slot(model))
    # Megatron applies no weight decay to one-dimensional parameters.
    vectors = {
        ".".join(["*", *name.split(".")[-2:]])
        for name, tensor in tensors_of(built).items()
        if tensor.ndim == 1
        and tensor.requires_grad
        and not any(fnmatchcase(name, pattern) for pattern in USUALLY_UNDECAYED)
    }
    if vectors:
        settings["train"].setdefault("no_weight_decay", [*USUALLY_UNDECAYED, *sorted(vectors)])
    return Read(settings, notes)


def trial(question: bytes) -> Tried:
    """Open the data of a job's script, and compute the script's loss for one sample."""
    config = RunConfig.model_validate_json(question)
    assert config.script.called is not None
    before = set(sys.modules)
    recipe, _ = recipe_of(config.script.called)
    model = definition_of(request_of(config))
    samples, valid = open_script_data(recipe, config.train)
    sample = samples.read(0, [0])[0]
    chunk, length = _Blank(config.softmax_rows), config.train.seq_length
    passes = ScriptPasses(recipe.loss, model.config, length, (), [chunk], FakeGroup(), None, CPU)
    batches = [MicroBatch([sample], None)]
    random_state = _random_state()
    # torch.manual_seed goes through this name, also where fork_rng restores the state afterwards.
    with patch("torch.random.default_generator", Mock(wraps=torch.default_generator)) as generator:
        losses = {repr(float(passes.run(batches.__iter__, [1], length))) for _ in range(2)}
    loss_draws = bool(generator.method_calls) or _random_state() != random_state
    if failure := passes.take_failure() or passes.wrong_id():
        raise failure.error or ModelRefused(
            f"{failure.what.rstrip('.')}. Set model.vocab_size to the tokenizer's vocabulary size."
        )
    if len(losses) > 1:
        raise ModelRefused(
            "The loss function returns different results for the same batch, so the ranks of a "
            "replica would diverge. Draw random numbers in the data set, where they are seeded."
        )
    (mask,) = passes.model.calls
    if mask is not None and (mask.bool() != torch.ones_like(mask).bool().triu(1)).any():
        raise ModelRefused("The model is called with a mask that is not causal. Pass None instead.")
    # Asking a lazy module for an attribute may import it.
    new = (
        getattr(module, "__dict__", {})
        for name, module in [*sys.modules.items()]
        if name not in before
    )
    return Tried(
        samples.fingerprint,
        valid.fingerprint if valid else None,
        passes.reported,
        settings_of(model) if config.model.provider else {},
        tuple(path for namespace in new if isinstance(path := namespace.get("__file__"), str)),
        tuple(map(str, sys.path)),
        loss_draws,
    )


def _random_state() -> list[Any]:
    numpy = [np.asarray(part).tolist() for part in np.random.get_state()]
    return [random.getstate(), numpy, torch.get_rng_state().tolist()]


class _Blank:
    """A dummy model for testing a loss function without GPUs. Only its output shapes are right."""

    def __init__(self, vocabulary: int) -> None:
        self.local_rows, self.training = torch.arange(vocabulary), True
        self.slot, self.chunk = Slot({}, FakeGroup()), Chunk(0, 1, True, True)
        self.config = SimpleNamespace(sequence_parallel=False)

    def begin_run(self) -> None:
        """Do nothing, since there are no layers to prepare."""

    def __call__(self, tokens: Tensor, *_: Any, labels: Tensor | None, **__: Any) -> Tensor:
        values = tokens.float().cos().requires_grad_()
        return values + 2 if labels is not None else values.unsqueeze(-1) * self.local_rows.cos()
