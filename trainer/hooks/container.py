"""Reads and edits a config container by the names of Megatron-LM's flags.

Bridge trains by such a container, and so does Megatron-LM from 0.21 on. A script may set any field
after its flags are parsed, so `args` then counts only for what the container lacks.

A field that the script sets in the container counts like its flag. Only reduced TP needs the sizes
that it pads, such as the TP degree and the number of heads, as flags.
"""

from __future__ import annotations

from argparse import Namespace
from collections import ChainMap
from collections.abc import Collection, Iterator, MutableMapping
from types import SimpleNamespace
from typing import Any, Final

SECTIONS: Final = ("rng", "dist", "optimizer", "ddp", "train", "validation", "checkpoint")
"""The sections whose fields are read as flags in both libraries."""
_MEGATRON_LM_SECTIONS: Final = (
    *("logger", "profiling", "straggler", "fault_tolerance", "rerun_state_machine"),
    *("rl", "scheduler", "tokenizer", *SECTIONS),
)
_RENAMED: Final = {
    "num_experts": "num_moe_experts",
    "swiglu": "gated_linear_unit",
    "accumulate_allreduce_grads_in_fp32": "grad_reduce_in_fp32",
    "ddp_bucket_size": "bucket_size",
    "ddp_num_buckets": "num_buckets",
    "seq_length": "sequence_length",
}
_NEGATED: Final = {
    "no_load_optim": "load_optim",
    "no_load_rng": "load_rng",
    "no_save_optim": "save_optim",
    "no_save_rng": "save_rng",
    "no_persist_layer_norm": "persist_layer_norm",
}
_FIELDS: Final = _RENAMED | _NEGATED

Part = tuple[Any, Collection[str]]
"""A section of a container, with the names of its fields."""


class Fields(MutableMapping[str, Any]):
    """The flags in `parts`. The last part that has one gives its value, and all take a new one."""

    def __init__(self, parts: list[Part]) -> None:
        self._parts = parts

    def __getitem__(self, flag: str) -> Any:
        field = _FIELDS.get(flag)
        for part, names in reversed(self._parts):
            if field and field in names:
                value = getattr(part, field, None)
                return not value if flag in _NEGATED else value
            if flag in names:
                return getattr(part, flag, None)
        raise KeyError(flag)

    def __setitem__(self, flag: str, value: Any) -> None:
        field = _FIELDS.get(flag)
        for part, names in self._parts:
            if field and field in names:
                setattr(part, field, not value if flag in _NEGATED else value)
            if flag in names:
                setattr(part, flag, value)

    def __delitem__(self, flag: str) -> None:
        raise TypeError(f"{flag} cannot be removed from a config")

    def __iter__(self) -> Iterator[str]:
        fields = {name for _, names in self._parts for name in names}
        return iter(sorted(fields | {flag for flag in _FIELDS if _FIELDS[flag] in fields}))

    def __len__(self) -> int:
        return len([*iter(self)])


class _Flags(ChainMap[str, Any]):
    """The fields of a container in front of `args`. A script may read either, so both are set."""

    def __setitem__(self, flag: str, value: Any) -> None:
        fields, args = self.maps
        fields[flag] = value
        if flag in args or flag not in fields:
            args[flag] = value

    def __missing__(self, flag: str) -> Any:
        # Unlike a `raise`, this counts as a bug of everstep's.
        return self.maps[-1][flag]

    def __or__(self, other: Any) -> Any:
        return {**self, **other}

    def __ror__(self, other: Any) -> Any:
        return {**other, **self}


class View(Namespace):
    """Megatron-LM's container in the place of its `args`. Its `vars` read and write through too."""

    __slots__ = ("_args", "_flags")

    def __init__(self, args: Namespace, config: Any) -> None:
        object.__setattr__(self, "_args", args)
        object.__setattr__(self, "_flags", _Flags(Fields(_parts(config)), vars(args)))

    @property
    def __dict__(self) -> Any:  # type: ignore[override]
        return self._flags

    def __getattr__(self, flag: str) -> Any:
        try:
            return self._flags[flag]
        except KeyError:
            return getattr(self._args, flag)

    def __setattr__(self, flag: str, value: Any) -> None:
        self._flags[flag] = value


def _parts(config: Any) -> list[Part]:
    model = getattr(config, "model", None)
    data = getattr(config, "data", None)
    sections = [getattr(config, name, None) for name in _MEGATRON_LM_SECTIONS]
    sections += [getattr(data, "dataloader", None), getattr(model, "transformer", None)]
    offline = getattr(config, "offline_distillation", None)
    kinds = {kind.__name__ for kind in getattr(getattr(data, "dataset_type", None), "__mro__", ())}
    is_varlen = bool(kinds & {"VarlenDataset", "MockVarlenDataset"})
    # The container has no field for these flags, but shows whether they are on.
    implied = {
        "group_query_attention": getattr(sections[-1], "num_query_groups", None),
        "export_kd_teacher_load": getattr(config, "distillation", None),
        "logits_save_directory": getattr(offline, "teacher_save", None),
        "logits_load_directory": getattr(offline, "student_load", None),
        "use_varlen_dataset": is_varlen,
        "sft": "SFTDataset" in kinds and not is_varlen,
    }
    sections.append(SimpleNamespace(**{flag: True for flag, is_on in implied.items() if is_on}))
    dataset = getattr(data, "dataset", None)
    return [
        (dataset, _names(dataset).keys() & {"sequence_length"}),
        # These two are the number of positions and the padded vocabulary.
        (model, _names(model).keys() - {"seq_length", "vocab_size"}),
        *[(section, _names(section)) for section in sections],
    ]


def _names(section: object) -> dict[str, Any]:
    return getattr(section, "__dict__", {})
