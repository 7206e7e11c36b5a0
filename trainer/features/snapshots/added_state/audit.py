"""Looks for signs that the job's checkpoints keep something that its snapshots lack.

Each result is a clause that fits after "because", or "" if there is no such sign.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import chain, filterfalse
from pathlib import Path
from types import FunctionType
from typing import Any, Final

from everstep.elastic.run_files.output import say
from everstep.trainer.features.snapshots.added_state import checkpoint_code, saving_code, wrappers
from everstep.trainer.features.snapshots.added_state.derived_entries import derived_entries
from everstep.trainer.features.snapshots.added_state.registered_files import is_named_after
from everstep.trainer.hooks import copies, hooks, library, origins
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.owners import package_of
from everstep.trainer.hooks.wrapping import Call
from everstep.trainer.script.registered_state import registered

_OVERRULE: Final = "or set megatron.protection to trusted if training does not depend on it"
_DECLARE: Final = "or set megatron.stateless_saves=true if a resume needs none"
_REGISTER: Final = f"pass that state to everstep.register_state, {_DECLARE}"
_SAVE_EVENTS: Final = {"on_checkpoint_save", "on_checkpoint_saved"}
"""The callbacks that follow a save, in Bridge and in Megatron-LM."""
_SAVING: Final = ("generate_state_dict", "save_checkpoint")
_LOADING: Final = ("load_checkpoint", "_load_checkpoint_from_path")

_Functions = tuple[FunctionType, ...]


def why_not_at_start(args: Namespace, script: str) -> str:
    """Audit a script that has run up to `pretrain`, and may still register its state later."""
    why = why_not_by_script(args) or why_not_by_code(args) or why_files_are_expected(args)
    return why if why and not _may_register(script) else ""


def why_not_by_script(args: Namespace, callbacks: Any = None) -> str:
    """Audit the script's wrappers and its CallbackManager for state that no file would show."""
    if args.save and not registered and (found := _suspect_part(callbacks, ignores_files=True)):
        return f"{found}, so its checkpoints may keep state of its own; {_REGISTER}"
    return ""


def why_not_by_arguments(args: Namespace) -> str:
    """Audit the wrappers of a script that registers state for other state, kept in `args`.

    A checkpoint has all of `args`, so neither its files nor its keys would show that state.
    """
    if not (args.save and registered):
        return ""
    assigned = set[str]()
    for wrapper in {id(it): it for _, it in _wrappers(wrappers.FUNCTIONS)}.values():
        is_foreign = partial(_is_foreign, package_of(origins.full_name(wrapper)))
        for function in filterfalse(is_foreign, (wrapper, *origins.callees(wrapper, is_foreign))):
            if type(function) is FunctionType:
                source = checkpoint_code.source_of(function)
                assigned |= checkpoint_code.assigned_arguments(source, _stateless_in(function))
    # The flags that Megatron reads, such as --load, only steer the save or the load.
    for name in sorted(assigned - checkpoint_code.flags_in(sys.modules[_checkpointing()])):
        if not is_named_after(name, registered):
            return (
                f"the script sets args.{name} as it saves or loads, and a snapshot would lack that "
                f"value; add it with everstep.register_state({name!r}, ...), {_DECLARE}"
            )
    return ""


def _is_foreign(package: str, function: object) -> bool:
    """Return whether code is Megatron's, or of a library, whose `args` are something else."""
    if type(function) is FunctionType and not hasattr(function, "__wrapped__"):
        home = package_of(origins.full_name(function))
        is_installed = "-packages/" in function.__code__.co_filename
        if home != package and (is_installed or home in sys.stdlib_module_names):
            return True
    return not origins.is_scripts(function)


def _stateless_in(function: FunctionType) -> set[str]:
    """Name the variables of a function that hold nothing which a snapshot lacks."""
    names = {"iteration", "time", "datetime", "os"}
    with suppress(ValueError):  # A variable has no value yet.
        used = inspect.getclosurevars(function)
        known = set(map(id, registered.values()))
        names |= {
            name for name, it in {**used.globals, **used.nonlocals}.items() if id(it) in known
        }
        names |= used.builtins.keys()
    return names


def why_files_are_expected(args: Namespace, callbacks: Any = None) -> str:
    """Audit the same code for state in files. A save that adds none disproves the result."""
    if args.save and not registered and (found := _suspect_part(callbacks)):
        return why_not_before_a_save(found)
    return ""


def why_not_before_a_save(cause: str) -> str:
    """Explain that snapshots wait for a save, given a clause on the code that may add files."""
    return f"{cause}, and no save has shown yet that this adds no file; {_REGISTER}"


def unknown_saving_code(args: Namespace, callbacks: Any) -> str:
    """Say what a save runs beyond NVIDIA's code, or return "" if it is known to add nothing."""
    found = [_suspect_part(callbacks, wrappers.SAVING)]
    if manager := getattr(args, "custom_manager_class", None):
        found.append(f"the script saves through {manager}")
    elif manager := _unknown_manager():
        found.append(f"the checkpoint manager {manager} has unknown calls")
    for module, name in (
        (library.current().LOOP, "save_checkpoint_and_time"),
        (_checkpointing(), "save_checkpoint"),
    ):
        if calls := saving_code.unknown_calls(name, partial(_helper_code, module)):
            more = f" and {len(calls) - 3} more" if len(calls) > 3 else ""
            found.append(f"{name} has unknown calls ({', '.join(calls[:3])}{more})")
    return ", and ".join(filter(None, found))


def _unknown_manager() -> str:
    """Name the job's checkpoint manager, if that does more than to call `save_checkpoint`."""
    loop = sys.modules[library.current().LOOP]
    if not hasattr(loop, "get_checkpoint_manager"):
        return ""
    manager = loop.get_checkpoint_manager()
    layers = tuple(filterfalse(origins.is_transparent, _methods(manager, "save")))
    is_known = not saving_code.unknown_calls("save", {"save": _source(layers)}.get)
    return "" if is_known else type(manager).__name__


def _helper_code(module: str, name: str) -> list[ast.AST] | None:
    """Return the source of a function that `module` defines, or none if the script changes it."""
    owner = sys.modules[module]
    if name not in checkpoint_code.functions_in(owner):
        return None
    if name not in wrappers.FUNCTIONS and hooks.is_changed_by_script(f"{module}:{name}"):
        return []
    # `wrappers` judges a replacement, which may have left no trace of Megatron's own function.
    return _code(name, module) or [*filter(None, [checkpoint_code.definition_in(owner, name)])]


def _suspect_part(
    callbacks: Any, names: Iterable[str] = wrappers.FUNCTIONS, *, ignores_files: bool = False
) -> str:
    if wrapped := _wrapper_with_state(names, ignores_files=ignores_files):
        return f"the script changes {wrapped}"
    for event in sorted(_SAVE_EVENTS.intersection(callbacks.events if callbacks else ())):
        for callback in callbacks.list_callbacks(event):
            if place := wrappers.suspect_code(callback, event, [], ignores_files=ignores_files):
                return f"the script has a callback {event} (see {place})"
    return ""


def why_not_by_file(file: str) -> str:
    """Explain what follows from a file that the script has saved with a checkpoint."""
    return (
        f"{file} was saved with a checkpoint, and may keep unregistered state; pass that state to "
        f"everstep.register_state under the file's name, {_DECLARE}"
    )


def why_not_by_time(file: str) -> str:
    """Explain why snapshots wait for a save, although nobody has seen who wrote a file."""
    return (
        f"{file} is as old as the loaded checkpoint, and only the first save will show whether it "
        f"keeps state of the script; {_REGISTER}"
    )


def why_not_by_loader(args: Namespace) -> str:
    """Judge a loader that has `save_state`, but whose position no snapshot can restore."""
    # Bridge saves such a loader without being asked.
    is_saved = getattr(args, "dataloader_save", None) or getattr(args, "bridge", None)
    if not (args.save and is_saved):
        return ""
    return (
        "only a checkpoint can restore the position of the external data loader; give its iterator "
        "a method restore_state(state), and let save_state() return tensors, numbers, strings, "
        "lists and dicts"
    )


def why_not_by_code(args: Namespace, optimizers: Iterable[Any] = ()) -> str:
    """Audit Megatron's own functions that save and load checkpoints, which a fork may edit."""
    if not args.save:
        return ""
    entries = _state_among(_functions(_SAVING), _functions(_LOADING), args)
    for each in optimizers:
        saving = _methods(each, "sharded_state_dict")
        loading = _methods(each, "load_state_dict")
        in_snapshot = checkpoint_code.strings_in(_source(_methods(each, "state_dict")))
        entries |= _state_among(saving, loading, args) - in_snapshot
    return _why_unregistered(entries)


def warn_of_unsaved_state(iteration: int) -> None:
    """Warn after the load of a checkpoint if nothing seems to have loaded the registered state."""
    lacking = registered and registered.keys() - checkpoint_code.strings_in(_loading_code())
    if lacking and not _wrapper_with_state():
        say(
            f"WARNING: The checkpoint of iteration {iteration} lacks the registered state "
            f"({', '.join(sorted(lacking))}). It starts anew, unless the script loads it itself."
        )


def restored_arguments() -> frozenset[str]:
    """Return the attributes of `args` that a resume takes from the checkpoint."""
    return checkpoint_code.restored_arguments(_loading_code())


def results_of_load() -> int:
    """Return how many values `load_checkpoint` returns. Stock Megatron's returns two."""
    return checkpoint_code.results_of(_code("load_checkpoint")) or 2


class SavedEntries:
    """The hook that audits the keys of each real checkpoint, which the source may not show."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report

    def generate(self, call: Call) -> Any:
        entries = call()
        audited = checkpoint_code.written_entries(_source(_functions(_SAVING)), {})
        if why := why_lacking(set(map(str, entries)) - audited.keys()):
            self._report(why)
        return entries


def why_lacking(entries: set[str]) -> str:
    """Judge the keys of a checkpoint."""
    if not _why_unregistered(entries):
        return ""
    return _why_unregistered(entries - derived_entries(_functions(_SAVING), _functions(_LOADING)))


def _why_unregistered(entries: set[str]) -> str:
    for key in sorted(entries - registered.keys()):
        if not checkpoint_code.IN_SNAPSHOTS.fullmatch(key) and not is_named_after(key, registered):
            return (
                f"the checkpoints have an entry {key!r} that a snapshot would lack; add it with "
                f"everstep.register_state({key!r}, ...), {_OVERRULE}"
            )
    return ""


def _state_among(saving: _Functions, loading: _Functions, args: Namespace) -> set[str]:
    """Return the keys that are saved and read back. Others, such as a date, only inform."""
    written = checkpoint_code.written_entries(_source(saving), vars(args))
    found = {key for key in written if written[key]} & checkpoint_code.strings_in(_source(loading))
    # Every recovery comes here, and most jobs need no closer look.
    return found - derived_entries(saving, loading) if _why_unregistered(found) else found


def _wrapper_with_state(
    names: Iterable[str] = wrappers.FUNCTIONS, *, ignores_files: bool = False
) -> str:
    """Name a function of saving or loading to which the script may have added state, and where."""
    modules = map(sys.modules.get, (_checkpointing(), library.current().LOOP))
    megatron = [*filter(None, modules)]
    for name, function in _wrappers(names):
        if place := wrappers.suspect_code(function, name, megatron, ignores_files=ignores_files):
            return f"{name} (see {place})"
    return ""


def _wrappers(names: Iterable[str]) -> Iterator[tuple[str, Any]]:
    """Yield the script's versions of these functions of Megatron, each with its name."""
    for name in names:
        changed = filter(hooks.is_changed_by_script, (f"{_checkpointing()}:{name}", name))
        owners = [Name.parse(text).place()[0] for text in changed] + [*copies.running]
        yield from ((name, getattr(it, name)) for it in owners if hasattr(it, name))


def _may_register(script: str) -> bool:
    modules = (it for name, it in list(sys.modules.items()) if not name.startswith("everstep"))
    for file in script, *(inspect.getattr_static(it, "__file__", None) for it in modules):
        with suppress(OSError):
            text = (
                Path(file).read_bytes() if isinstance(file, str) and file.endswith(".py") else b""
            )
            if b"everstep" in text and re.search(rb"\bregister_state\b", text):
                return True
    return False


def _checkpointing() -> str:
    return f"{library.current().LOOP.rpartition('.')[0]}.checkpointing"


def _loading_code() -> list[ast.AST]:
    return _source(_functions(_LOADING))


def _code(name: str, module_name: str = "") -> list[ast.AST]:
    return checkpoint_code.source_of(_function(name, module_name or _checkpointing()))


def _source(functions: _Functions) -> list[ast.AST]:
    return [node for it in functions for node in checkpoint_code.source_of(it)]


def _functions(names: Iterable[str]) -> _Functions:
    return tuple(filter(None, (_function(name, _checkpointing()) for name in names)))


@cache
def _function(name: str, module_name: str) -> FunctionType | None:
    """Return Megatron's own function, whatever has been put around it."""
    module = sys.modules.get(module_name)
    if (function := getattr(module, name, None)) is None:
        return None
    found = map(
        inspect.unwrap, filter(inspect.isfunction, chain([function], origins.callees(function)))
    )
    return next(
        (it for it in found if it.__name__ == name and it.__globals__ is vars(module)), None
    )


def _methods(owner: object, name: str) -> _Functions:
    methods = (vars(each)[name] for each in (owner, *type(owner).__mro__) if name in vars(each))
    layers = (layer for method in methods for layer in (method, inspect.unwrap(method)))
    functions = (getattr(it, "__func__", it) for it in layers)
    return tuple(dict.fromkeys(filter(inspect.isfunction, functions)))
