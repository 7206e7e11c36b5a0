"""Keeps a recovery, which runs the script again, from adopting edits of the files that it reads.

Flags get their old values back before Megatron validates them, and blends before it builds their
data sets. What cannot be put back halts the job if it is surely an edit, and is otherwise reported.
"""

from __future__ import annotations

import re
import zlib
from ast import literal_eval
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import is_dataclass
from functools import reduce
from typing import Any, Final

from everstep.elastic.run_files.redaction import has_secrets, secrets_of_environment
from everstep.trainer.features.inputs.baseline import Baseline
from everstep.trainer.features.inputs.values import Values, is_path, literals
from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call
from everstep.trainer.script.training_data import TOKENIZER_FLAGS, checksum, fingerprint
from everstep.trainer.script.training_options import is_hyperparameter

_BLENDS: Final = ("blend", "blend_per_split")
_OF_DATASETS: Final = (*_BLENDS, "split", "split_matrix", "random_seed", "mock")
_OF_BLEND: Final = re.compile(r"(data_path|data_args_path|blend|blend_per_split)$")
_OF_BATCH: Final = ("micro_batch_size", "seq_length")


class SameInputs:
    """The hooks that compare the script's inputs with `baseline`, until training begins."""

    def __init__(self, baseline: Baseline) -> None:
        self._baseline = baseline
        self._has_flags = self._has_model = self._has_loader = self._has_begun = False
        self._builds = 0
        self._other_paths: list[str] = []

    def validate(self, call: Call) -> Any:
        self._keep_flags(call.arguments["args"])
        return call()

    def validate_bridge(self, call: Call) -> Any:
        self._keep_flags(call.arguments["cfg"])
        return call()

    def _keep_flags(self, settings: Any) -> None:
        if self._has_flags:
            return
        self._has_flags = True
        values = _storable(literals(dict(_fields(settings))))
        names = self._baseline.compare("flags", values)
        self._other_paths = [name for name in names if is_path(name, values[name])]
        kept = [name for name in names if name not in self._other_paths]
        _assign(settings, self._baseline.keep("flags", kept))

    def pretrain(self, call: Call) -> Any:
        """Keep what the script sets in Megatron-LM's container. The rest follows from the flags."""
        flags = library.parsed_flags(call)
        if flags is not None and not self._has_begun:
            parsed = literals(vars(library.current().parsed_arguments()))
            values = literals({name: getattr(flags, name) for name in parsed})
            own = _storable({name: it for name, it in values.items() if it != parsed[name]})
            names = self._baseline.compare("container", own)
            kept = [name for name in names if not is_path(name, own[name])]
            _assign(flags, self._baseline.keep("container", kept))
        return call()

    def set_up(self, call: Call) -> Any:
        """Check what the script has set after validation. Megatron has copied that by now."""
        if self._baseline.decides and not self._has_model:
            self._has_model = True
            args = library.current().arguments()
            baseline = self._baseline
            values = {
                name: it
                for name, it in _fields(args)
                if is_hyperparameter(name) or name in _OF_BATCH
            }
            names = baseline.compare("validated flags", literals(values))
            # A seed may come from the clock, and any other value from the number of ranks.
            is_resized = baseline.compare("world", {"size": str(args.world_size)})
            if is_resized or names == ["seed"]:
                baseline.warn("validated flags", names)
            else:
                baseline.refuse("validated flags", names)
            paths = {name: str(getattr(args, name, None)) for name in TOKENIZER_FLAGS}
            sums = {f"the checksum of {it}": checksum(it, name) for name, it in paths.items()}
            sums = {name: it for name, it in sums.items() if it}
            baseline.refuse("tokenizer", baseline.compare("tokenizer", sums))
        return call()

    def build_datasets(self, call: Call) -> Any:
        if self._has_begun:
            return call()
        self._builds += 1
        config = call.arguments["self"].config
        baseline = self._baseline
        part = f"data sets {self._builds}"
        values = literals({name: getattr(config, name, None) for name in _OF_DATASETS})
        names = baseline.compare(part, values)
        files = _fingerprints(config) if baseline.decides else {}
        if baseline.decides and not baseline.compare(f"content of {part}", _content(config, files)):
            # The script may stage the same data in a new directory each time.
            names = [name for name in names if name not in _BLENDS]
        _assign(config, kept := baseline.keep(part, names))
        if baseline.decides:
            files = _fingerprints(config) if kept.keys() & _BLENDS else files
            named = {f"the data set {prefix}": found for prefix, found in files.items()}
            baseline.refuse(f"files of {part}", baseline.compare(f"files of {part}", named))
        return call()

    def build_loader(self, call: Call) -> Any:
        """Compare the length of a script's own data set, which is all that is known of it."""
        if self._baseline.decides and not (self._builds or self._has_loader):
            self._has_loader = True
            with suppress(TypeError, NotImplementedError):
                length = {"the length of the data set": str(len(call.arguments["dataset"]))}
                # It may also depend on the number of ranks, or on the samples that are left.
                self._baseline.warn("loader", self._baseline.compare("loader", length))
        return call()

    def train(self, call: Call) -> Any:
        if not self._has_begun:
            self._has_begun = True
            paths = [it for it in self._other_paths if not (self._builds and _OF_BLEND.search(it))]
            self._baseline.warn("flags", paths)
            self._baseline.training_begins()
        return call()


def _storable(values: Values) -> Values:
    """Leave out the flags with a secret, such as a token whose default is a variable's value."""
    secrets = secrets_of_environment()
    return {name: it for name, it in values.items() if not has_secrets(it, secrets)}


def _fields(settings: Any, depth: int = 2) -> Iterator[tuple[str, object]]:
    """Yield Megatron's flags, or the fields of Bridge's sections by their dotted names."""
    for name, value in getattr(settings, "__dict__", {}).items():
        if not is_dataclass(value) or isinstance(value, type):
            yield name, value
        elif depth:
            yield from ((f"{name}.{inner}", it) for inner, it in _fields(value, depth - 1))


def _assign(settings: Any, values: Values) -> None:
    for name, literal in values.items():
        *sections, field = name.split(".")
        vars(reduce(getattr, sections, settings))[field] = literal_eval(literal)


def _blends(config: Any) -> list[Any]:
    """Return the prefixes and the weights of the common blend, and of each split's."""
    blends = getattr(config, "blend", None), *(getattr(config, "blend_per_split", None) or ())
    return [blend or ((), None) for blend in blends]


def _content(config: Any, files: Values) -> Values:
    """Describe the blends by what their files hold, wherever these are."""
    blends = [([files.get(str(it), it) for it in blend[0]], blend[1]) for blend in _blends(config)]
    return {"checksum": str(zlib.crc32(repr(blends).encode()))}


def _fingerprints(config: Any) -> Values:
    """Describe the readable files of the blends. An outage is no edit."""
    prefixes = sorted({str(prefix) for blend in _blends(config) for prefix in blend[0]})
    # A blend may have thousands of files, on storage with a long latency.
    with ThreadPoolExecutor() as pool:
        found = zip(prefixes, pool.map(fingerprint, prefixes), strict=True)
        return {prefix: it for prefix, it in found if it}
