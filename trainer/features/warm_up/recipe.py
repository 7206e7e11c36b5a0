"""Records what a process needs to build the job's model without the script.

That is what Megatron has been given by the time it builds the model: its flags, or a config
container. The copy leaves out recognized secrets, and all objects and functions that are not plain
settings of Megatron's, so loading it runs none of the user's code.
"""

from __future__ import annotations

import io
import os
import pickle
import re
from argparse import Namespace
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, is_dataclass
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, SimpleNamespace
from typing import Any, Final

import torch

from everstep.elastic.run_files import redaction
from everstep.trainer.features.in_place.datasets import READERS, DataFiles, KeptData
from everstep.trainer.features.in_place.runs import ScriptRuns
from everstep.trainer.hooks import library, preloading
from everstep.trainer.hooks.cleanup import is_users
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.layer_patterns import model_classes
from everstep.trainer.hooks.wrapping import Call

_PLAIN: Final = {type(None), bool, int, float, str, tuple, list, set, frozenset}
_MAPPINGS: Final = {dict, OrderedDict, defaultdict}
_SETTINGS: Final = (Namespace, SimpleNamespace, Enum, PurePath, partial, torch.dtype)
_OF_KERNELS: Final = re.compile(
    r"(?!.*(VISIBLE|CACHE|_DIR$|_HOME$))(CUDA|CUBLAS|CUDNN|NVTE|PYTORCH|TORCH[A-Z]*|TRITON)_"
)


@dataclass(frozen=True)
class Recipe:
    """What the script has given to Megatron."""

    args: Any
    """Megatron-LM's flags, or None with Bridge."""
    container: Any
    """The config container, or None up to Megatron-LM 0.17."""
    has_provider: bool
    """Whether a function of the script builds the model."""
    variables: dict[str, str]
    """Those that the script has set after its imports, and that CUDA or a kernel may read."""
    is_deterministic: bool


class Recorder:
    """The hooks with which rank 0 gives `keep` its world size, `Recipe` and `DataFiles`.

    That happens after the first iteration, when `runs` knows whether Megatron may run ahead of the
    script. If not, `keep` gets the reason.
    """

    def __init__(self, keep: Callable[[bytes], object], runs: ScriptRuns, data: KeptData) -> None:
        self._keep = keep
        self._runs = runs
        self._data = data
        self._variables = dict(os.environ)
        self._given: Mapping[str, Any] = {}
        self._settings: tuple[int, bytes] = 0, b""
        self._why_not = "the script builds its model without Megatron's set-up"
        self._is_kept = False

    def pretrain(self, call: Call) -> Any:
        self._given = call.arguments
        return call()

    def set_up(self, call: Call) -> Any:
        self._pickle(library.current().parsed_arguments(), self._given.get("cfg_container"))
        return call()

    def set_up_bridge(self, call: Call) -> Any:
        self._pickle(None, call.arguments["cfg"])
        return call()

    def train_step(self, call: Call) -> Any:
        result = call()
        if not self._is_kept:
            self._is_kept = True
            why_not = self._why_not or self._unknown_part(call.arguments["model"])
            why_not = why_not or self._runs.why_not_ahead(passed_on=_OF_KERNELS)
            self._keep(pickle.dumps(why_not or (*self._settings, self._data_files())))
        return result

    def _data_files(self) -> DataFiles:
        # A warm-up would open them with Megatron's readers, and hand those to the script.
        return DataFiles([], {}) if self._runs.has_patched(READERS) else self._data.files()

    def _pickle(self, args: Namespace | None, container: object) -> None:
        changes = preloading.changes_since(self._variables)
        recipe = Recipe(
            args,
            container,
            has_provider=self._given.get("model_provider") is not None,
            variables={
                name: value
                for name, value in changes.items()
                if value and _OF_KERNELS.match(name) and redaction.is_harmless(name, value)
            },
            is_deterministic=torch.are_deterministic_algorithms_enabled(),
        )
        try:
            self._settings = torch.distributed.get_world_size(), pickled(recipe)
            self._why_not = ""
        # The job does not depend on this, whatever a fork keeps in its settings.
        except Exception as error:
            self._why_not = f"copying Megatron's settings raised {type(error).__name__}"

    def _unknown_part(self, model: list[Any]) -> str:
        from megatron.core.utils import unwrap_model

        # Only a GPTModel can be built from the flags alone.
        known = model_classes()[:1] if self._given.get("model_provider") else model_classes()
        for chunk in unwrap_model(list(model)):
            own = [layer for layer in chunk.modules() if is_users(type(layer).__module__)]
            if own or not isinstance(chunk, known):
                name = type([*own, chunk][0]).__name__
                return f"only the script can build its {name}; try megatron.warm_up=script"
        return ""


def pickled(settings: object) -> bytes:
    """Pickle `settings` with None for each secret, and for each value that is not a setting."""
    known = redaction.secrets_of_environment()
    secrets = set(known)
    _Pickler(file := io.BytesIO(), secrets).dump(settings)
    if secrets != known:
        # A copy of a secret may have come before its name.
        _Pickler(file := io.BytesIO(), secrets).dump(settings)
    return file.getvalue()


def unpickled(data: bytes) -> Any:
    """Return the settings that were `pickled`. This can run code, so pass only a `Record`'s."""
    return _Unpickler(io.BytesIO(data)).load()


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, secrets: set[str]) -> None:
        super().__init__(file)
        self._secrets = secrets

    def persistent_id(self, value: Any) -> tuple[object] | None:
        """Return a tuple with the replacement of `value`, or None to keep it."""
        # An object's attributes come as a dict too.
        if type(value) in _MAPPINGS:
            texts = {name: it for name, it in value.items() if type(it) in (str, list, tuple, dict)}
            self._secrets |= redaction.secrets_of_config(texts)
            if hidden := {name: None for name, it in value.items() if _is_secret(name, it)}:
                return (value | hidden,)
        if type(value) is str or isinstance(value, PurePath):
            # A path has lost the second slash of its URL.
            text = value if type(value) is str else str(value).replace(":/", "://")
            if redaction.has_secrets(text, self._secrets):
                return (None,)
        if type(value) is list and not all(map(_is_setting, value)):
            # Megatron would call a None among a model's hooks.
            return ([*filter(_is_setting, value)],)
        return None if _is_setting(value) else (None,)


class _Unpickler(pickle.Unpickler):
    def persistent_load(self, replacement: Any) -> Any:
        return replacement[0]


def _is_secret(name: object, value: object) -> bool:
    # Numbers stay, as that of --linear-num-key-heads must.
    return not isinstance(value, int | float | None) and redaction.names_secret(str(name))


def _is_setting(value: Any) -> bool:
    if type(value) in _PLAIN or type(value) in _MAPPINGS:
        return True
    if isinstance(value, type | FunctionType | BuiltinFunctionType):
        return "<" not in value.__qualname__ and not is_users(value.__module__)
    if type(value) is partial:
        return _is_setting(value.func)
    return _is_setting(type(value)) and (is_dataclass(value) or isinstance(value, _SETTINGS))


_NAME = "recording the model for warm-ups"
_WITHOUT = "Spares stay cold."

RECORDING: Final = Feature(
    _NAME,
    _WITHOUT,
    hooks={Recorder: {"train_step(model)": Recorder.train_step}},
    # A script's wrappers may still change the settings.
    inner_hooks={
        Recorder: {"pretrain": Recorder.pretrain, "setup_model_and_optimizer": Recorder.set_up}
    },
)

BRIDGE_RECORDING: Final = Feature(
    _NAME,
    _WITHOUT,
    hooks={Recorder: {"train_step(model)": Recorder.train_step}},
    inner_hooks={Recorder: {"setup_model_and_optimizer(cfg)": Recorder.set_up_bridge}},
)
