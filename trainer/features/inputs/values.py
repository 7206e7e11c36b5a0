"""Chooses the flags that a recovery compares, and words their differences. This module is pure."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from everstep.elastic.config.log_names import is_log_name

Values: TypeAlias = dict[str, str]
"""Python literals by name. Unlike JSON, they tell a tuple from a list."""

MAX_SHOWN = 5
MAX_CHARACTERS = 120
_VARYING: Final = re.compile(
    # The plan decides these,
    r"^((local|global|node|dp|data_parallel)_)?rank$|^(dp|data_parallel)$|(^|_)("
    r"world|(data_parallel|dp)_(size|degree)|n?nodes?|gpus|nproc|device|host|hostname|addr|port|pid"
    r"|grad(ient)?_accumulation$|accumulation_steps"
    # this depends on the machine,
    r"|accumulation_fusion"
    # these depend on what there is to resume from,
    r"|(?<!logits_)load(?!_balanc)|save$|finetune|ckpt_step|checkpoint(?!_activations)"
    r"|resume|restarts?|(?<!per_)iteration|consumed"
    r"|opt_param_scheduler|perform_initialization"
    # and these only name outputs.
    r"|wandb|tensorboard|mlflow|comet|logger|(log|output)_dir|run_name|run_id|timestamp"
    r")(_|$)"
)
_OF_PATH: Final = re.compile(r"(path|paths|dir|file|root|blend|blend_per_split)$")


def literals(values: Mapping[str, object]) -> Values:
    """Return the plain ones of `values`, except those that may differ in every run of a script."""
    return {
        name: repr(value)
        for name, value in values.items()
        if _is_plain(value) and not (_VARYING.search(name.rpartition(".")[2]) or is_log_name(name))
    }


def changed(old: Values, new: Values) -> list[str]:
    """Return the names that have different values in the two."""
    return [name for name in old if name in new and old[name] != new[name]]


def is_path(name: str, literal: str) -> bool:
    """Return whether a flag names files, which may be temporary or exist on only one node."""
    return "/" in literal or bool(_OF_PATH.search(name))


def describe(names: Iterable[str], old: Values, new: Values) -> str:
    """Return a clause with the old and new values of `names`."""
    parts = [f"{name} is {_short(new[name])} instead of {_short(old[name])}" for name in names]
    if len(parts) > MAX_SHOWN:
        parts[MAX_SHOWN:] = [f"and {len(parts) - MAX_SHOWN} more differ"]
    return ", ".join(parts)


def _short(text: str) -> str:
    return text if len(text) <= MAX_CHARACTERS else f"{text[:MAX_CHARACTERS]}..."


def _is_plain(value: object) -> bool:
    # Subclasses, such as enumerations, have no literals.
    if type(value) is list or type(value) is tuple:
        return all(map(_is_plain, value))
    if type(value) is float:
        return math.isfinite(value)
    return value is None or type(value) in (bool, int, str)
