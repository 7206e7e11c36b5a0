"""Gives guests what the training loop changes, since they run only the passes of each step.

A full replica compares its variables as a step's passes begin with those at the end of the last
passes. Whatever differs is the work of code that guests skip. They get the new values before they
compute, and a value that cannot be sent rules them out before the step has changed anything.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, Final
from unittest.mock import patch

import torch
from torch import Tensor

from everstep.trainer.base.errors import GuestUnfit
from everstep.trainer.features.in_place.records import ABSENT
from everstep.trainer.features.reduced_tp.guest_model.metrics import named_modules
from everstep.trainer.features.reduced_tp.guest_model.variables import (
    LARGEST,
    Change,
    Variables,
    assign,
)
from everstep.trainer.features.snapshots.shards.plain_values import from_plain, to_plain
from everstep.trainer.hooks import copies, library, patches
from everstep.trainer.hooks.owners import Owners, homes_of, package_of
from everstep.trainer.hooks.wrapping import Call

_SERVICES: Final = re.compile(
    r"timers|rerun_state|microbatches_calc|parallel_state|process_groups|checkpoint|async_utils"
    r"|\.distributed|\.optimizer|ft_integration|fault_tolerance|logg|wandb|energy|telemetry"
    r"|\.random$|inference|tokenizer|profil|cuda_graph|nvrx|trac(e|ing)"
)
"""Megatron's modules that serve the loop, or whose state belongs to one rank."""
_UNWATCHED: Final = re.compile(
    # What the loop gives the schedule, which a guest sets itself.
    r"^(grad_scale|no_sync|grad_sync|param_sync|finalize_model_grads)_func$|^batch_p2p_sync$"
    # Statistics and logs, and a default that Megatron sets as it counts FLOPs.
    r"|^_(otel|flops|seqlen_stats|async_calls|signal|nvrx|ft)_|_(logger|writer)$|^(_MOE_\w+)?tracker$"
    r"|^s?timers?$|straggler|tokens_per_expert$|max_attn_logits$|^num_query_groups$"
    # What the passes keep for themselves, and torch's hooks but those that change an output.
    r"|^is_first_microbatch$|fp8_(meta|workspaces)|cuda_?graph|rng_states"
    r"|^_(?!forward_hooks$)\w*_hooks|^_non_persistent",
    re.IGNORECASE,
)
_FIXED: Final = ("seq_length", "micro_batch_size", "requires_grad", "frozen values")
"""A guest has derived its padding and its transfers from these."""


class LoopChanges:
    """The hooks that pass each step's changes to `give`, in one rank of each pipeline stage.

    `refuse` gets a clause about a change that guests cannot follow. With `spans_stages`, some of
    them divide the model into other stages.
    """

    def __init__(
        self, give: Callable[[bytes], None], refuse: Callable[[str], None], *, spans_stages: bool
    ) -> None:
        self._give = give
        self._refuse = refuse
        self._spans_stages = spans_stages
        self._model: Sequence[Any] = ()
        self._step: object = None
        self._batches: object = None
        self._variables: Variables
        self._pending: list[Any] = []
        self._is_due = self._is_evaluating = False

    def train(self, call: Call) -> Any:
        given = call.arguments
        self._model = given["model"]
        self._step = step = given["forward_step_func"]
        self._batches = given["train_data_iterator"]
        homes = [*homes_of(step), *map(vars, copies.running)]
        # These may be installed, and then look like any library.
        packages = {"megatron", *(package_of(it.get("__name__")) for it in homes)} - {"everstep"}
        is_watched = partial(_is_watched, Owners(), packages)
        self._variables = Variables(_roots(given["model"], step), is_watched, _UNWATCHED)
        return call()

    def train_step(self, call: Call) -> Any:
        given = call.arguments
        step = given["forward_step_func"]
        if isinstance(step, partial) and step.args == (_state(),) and not step.keywords:
            step = step.func
        if step is not self._step:
            self._refuse("the loop passes train_step another forward_step")
        if given["data_iterator"] is not self._batches:
            self._refuse("the loop passes train_step another data iterator")
        given["forward_backward_func"] = partial(self._train, given["forward_backward_func"])
        self._is_due = True
        return call()

    def end_reductions(self, call: Call) -> None:
        """Guests leave `finalize_model_grads` here, so its further changes count too."""
        call()
        self._variables.accept()

    def evaluate(self, call: Call) -> Any:
        self._is_evaluating = True
        try:
            return call()
        finally:
            self._is_evaluating = False

    def look_up_schedule(self, call: Call) -> Any:
        return partial(self._other_passes, call()) if self._is_evaluating else call()

    def capture_graphs(self, call: Call) -> Any:
        return self._other_passes(call)

    def _train(self, schedule: Callable[..., Any], /, **kwargs: Any) -> Any:
        from megatron.core.utils import get_model_config

        # If Megatron reruns the step, guests do not.
        if self._is_due:
            self._is_due = False
            self._collect()
            torch.save(self._pending, file := io.BytesIO())
            self._give(file.getvalue())
            self._pending = []
        config = get_model_config(self._model[0])
        finalize = partial(self._finalize, config.finalize_model_grads_func)
        with patch.object(config, "finalize_model_grads_func", finalize):
            reports = schedule(**kwargs)
        # The schedule has undone everstep's own changes, such as those for recomputation.
        self._variables.accept()
        return reports

    def _finalize(self, finalize: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        finalize(*args, **kwargs)
        self._collect()

    def _other_passes(self, schedule: Callable[..., Any], /, **kwargs: Any) -> Any:
        """Leave out the activations and caches that an evaluation or a capture keeps."""
        self._collect()
        result = schedule(**kwargs)
        self._variables.accept()
        return result

    def _collect(self) -> None:
        for change in self._variables.changes():
            if _is_incidental(change.value):
                continue
            try:
                self._pending.append(self._encoded(change))
            except TypeError:
                self._refuse(f"the loop has changed {change}, which guests cannot follow")

    def _encoded(self, change: Change) -> Any:
        # Each evaluation switches `training` off and on again.
        is_of_chunk = (
            change.path[0].startswith(("config ", "chunk ")) and "training" not in change.path
        )
        has_other_chunks = self._spans_stages and len(self._model) > 1
        if change.path[-1] in _FIXED or (is_of_chunk and has_other_chunks):
            raise TypeError
        tensors: list[Tensor] = []
        plain = [] if change.value is ABSENT else [to_plain(change.value, tensors)]
        if any(it.numel() > LARGEST for it in tensors):
            raise TypeError
        return change.path, plain, [it.cpu().clone() for it in tensors], change.is_in_place


def follow(changes: bytes, model: Sequence[Any], forward_step: object) -> None:
    """Make a guest's variables those of the full replicas. Raises GuestUnfit."""
    roots = _roots(model, forward_step)
    for path, plain, tensors, is_in_place in torch.load(io.BytesIO(changes), weights_only=True):
        try:
            value = from_plain(plain[0], tensors) if plain else ABSENT
            assign(roots, Change(path, value, is_in_place))
        except (TypeError, ValueError) as error:
            raise GuestUnfit(f"a guest cannot follow a change of the loop: {error}") from None


def _roots(model: Sequence[Any], forward_step: object) -> dict[str, object]:
    """Name what a guest has too. No module has a name with a space."""
    from megatron.core.utils import get_model_config

    configs = {f"config {n}": get_model_config(chunk) for n, chunk in enumerate(model)}
    script = {"the state": _state() or {}, "the forward_step": forward_step}
    return configs | dict(named_modules(model)) | script


def _state() -> object:
    """Return Bridge's GlobalState. Megatron-LM has the same in the globals of a module."""
    return getattr(library.current(), "state", None)


def _is_watched(owners: Owners, packages: set[str], name: str, names: Mapping[str, Any]) -> bool:
    if _is_service(name):
        return False
    return package_of(name) in packages or owners.is_forgotten(name, names.get("__file__"))


def _is_service(module: str) -> bool:
    return package_of(module) == "megatron" and bool(_SERVICES.search(module))


def _is_incidental(value: object) -> bool:
    """Return whether a value is a module that was just imported, a service, or our own hook."""
    if isinstance(value, FunctionType) and value.__code__.co_filename == patches.__file__:
        return True
    home = str(next(homes_of(value), {}).get("__name__"))
    return isinstance(value, ModuleType) or _is_service(home) or package_of(home) == "everstep"
