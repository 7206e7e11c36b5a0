"""Finds the entries of a checkpoint that follow from the flags and the layout, and so are no state.

Their values cannot tell, since a counter or an average looks constant until it first changes. The
code must show two things: the save computes the entry from settings alone, and the load keeps it
nowhere. The second catches a fork that uses a config or a global as a place for its state.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import linecache
import os
import re
import sys
from collections import ChainMap
from collections.abc import Iterable, Iterator, Set
from contextlib import suppress
from functools import cached_property, lru_cache
from importlib.util import resolve_name
from types import FunctionType, ModuleType
from typing import Final

from everstep.trainer.features.snapshots.added_state.checkpoint_code import definition_of, writes

_DEEPEST: Final = 4
"""The number of calls or variables through which a value is followed."""
_SETTINGS: Final = ("args", "cfg", "config")
_GETS_SETTINGS: Final = ("get_args", "get_run_config", "get_model_config")
_OF_LAYOUT: Final = re.compile(
    r"(torch\.distributed(\.\w+)*|megatron\.core\.parallel_state)\.(is_\w+|get_\w*(size|ranks?))"
)
_PURE: Final = (
    *(all, any, bool, dict, float, getattr, hasattr, int, isinstance, len, list, max, min, repr),
    *(set, sorted, str, sum, tuple),
)
_ONLY_TELLS: Final = re.compile(r"(.+\.)?_?(print|warn\w*|(print|log)_\w+|format)|logg\w+\.\w+")
_UNKNOWN: Final = object()


@lru_cache
def derived_entries(
    saving: tuple[FunctionType, ...], loading: tuple[FunctionType, ...]
) -> frozenset[str]:
    """Return the keys that `saving` computes from settings, and that `loading` only looks at."""
    loads = [*map(_code_of, loading)]
    restored = {
        node.attr
        for code in loads
        for node in code.nodes
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    }
    found: dict[str, bool] = {}
    for code in (it for function in saving for it in _code_of(function).with_helpers()):
        for key, value in (it for node in code.nodes for it in writes(node)):
            found[key] = found.get(key, True) and code.derives(value, restored)
    return frozenset(
        key for key in found if found[key] and not any(it.keeps(key, set()) for it in loads)
    )


@lru_cache
def _code_of(function: FunctionType) -> _Code:
    return _Code(function)


class _Code:
    """The source of a function, with the objects that its global names stand for."""

    def __init__(self, function: FunctionType) -> None:
        definition = definition_of(function)
        self.nodes = [*ast.walk(definition)] if definition else []
        self._globals = function.__globals__
        self._parameters = {it.arg for it in self.nodes if isinstance(it, ast.arg)}
        self._variables = {
            it.id for it in self.nodes if isinstance(it, ast.Name) and isinstance(it.ctx, ast.Store)
        }

    def with_helpers(self) -> Iterator[_Code]:
        """Yield this code, and that of the functions which fill its state dict."""
        yield self
        for node in self.nodes:
            match node:
                case ast.Call(
                    ast.Attribute(ast.Name("state_dict"), "update"), [ast.Call(callee)]
                ) | ast.Expr(ast.Call(callee, [ast.Name("state_dict"), *_])):
                    yield from filter(None, [self._code(callee)])

    def derives(self, node: ast.AST, restored: Set[str], depth: int = 0) -> bool:
        """Return whether a value needs only settings, none of which is a `restored` attribute."""
        if depth > 2 * _DEEPEST:
            return False
        match node:
            case ast.Attribute(_, name) if name in restored:
                return False
            case ast.Attribute(_, "config"):
                return True
            case ast.Name(name) if name in self._parameters:
                return name in (*_SETTINGS, "iteration")
            case ast.Name(name) if name in self._variables:
                values = self._values_of(name)
                return bool(values) and all(self.derives(it, restored, depth + 1) for it in values)
            case ast.Name() | ast.Attribute() if self._object(node) is not _UNKNOWN:
                return self._is_constant(node)
            case ast.Name():
                return False
            case ast.Call(callee) if _last_name(callee) in _GETS_SETTINGS:
                return True
            case ast.Call(ast.Name("isinstance"), [value, _]):
                return self.derives(value, restored, depth)
            case ast.Call(callee, given, named):
                is_given = all(self.derives(it, restored, depth) for it in (*given, *named))
                return is_given and self._returns_settings(callee, restored, depth)
        return all(self.derives(it, restored, depth) for it in ast.iter_child_nodes(node))

    def _returns_settings(self, callee: ast.expr, restored: Set[str], depth: int) -> bool:
        function = self._object(callee)
        if function is _UNKNOWN:
            # A method of the settings computes from them, unless it asks an object for its state.
            is_method = isinstance(callee, ast.Attribute) and "state" not in callee.attr
            return is_method and self.derives(callee, restored, depth)
        # A patch of the function keeps its place, but may not keep its `__module__`.
        owner = self._object(callee.value) if isinstance(callee, ast.Attribute) else None
        home = getattr(owner, "__name__", getattr(function, "__module__", ""))
        if _is_pure(function) or _OF_LAYOUT.fullmatch(f"{home}.{_last_name(callee)}"):
            return True
        if (code := self._code(callee)) is None:
            return False
        parts = [it.value for it in code.nodes if isinstance(it, ast.Return) and it.value]
        tests = [it.test for it in code.nodes if isinstance(it, ast.If | ast.While)]
        tests += [it.iter for it in code.nodes if isinstance(it, ast.For)]
        return bool(parts) and all(code.derives(it, restored, depth + 1) for it in parts + tests)

    def _values_of(self, name: str) -> list[ast.expr]:
        """Return all that a variable is made of, or nothing if that is unclear."""
        whole, parts = list[ast.expr](), list[ast.expr]()
        stores = 0
        for node in self.nodes:
            match node:
                case ast.Assign([ast.Name(target)], value) if target == name:
                    whole.append(value)
                case ast.Assign([ast.Subscript(ast.Name(target))], value) if target == name:
                    parts.append(value)
                case ast.Expr(ast.Call(ast.Attribute(ast.Name(target))) as call) if target == name:
                    parts += [*call.args, *(it.value for it in call.keywords)]
                case ast.Name(target, ast.Store()) if target == name:
                    stores += 1
                case ast.Global(names) | ast.Nonlocal(names) if name in names:
                    return []
        # With two values, whatever chooses between them would count too.
        is_plain = stores == len(whole) and len({*map(ast.dump, whole)}) == 1
        return [*whole, *parts] if is_plain else []

    def _is_constant(self, node: ast.Name | ast.Attribute) -> bool:
        name, value = _last_name(node), self._object(node)
        if value is os.environ:
            return True
        home = vars(self._object(node.value)) if isinstance(node, ast.Attribute) else self._globals
        text = "".join(linecache.getlines(str(home.get("__file__"))))
        is_assigned = re.search(rf"^\s*global .*\b{name}\b", text, re.MULTILINE)
        return name.isupper() and type(value) in (int, float, str, tuple) and not is_assigned

    def keeps(self, key: str, names: Set[str], depth: int = 0) -> bool:
        """Return whether the entry `key`, or a variable in `names`, may outlast this function."""
        names = set(names)
        size = -1
        while size < (size := len(names)):
            for targets, value in _bindings(self.nodes):
                if _has(value, key, names):
                    if not all(isinstance(it, ast.Name | ast.Tuple) for it in targets):
                        return True
                    names |= {it.id for it in targets if isinstance(it, ast.Name)}
        for node in self.nodes:
            match node:
                case ast.Global(outer) | ast.Nonlocal(outer) if names.intersection(outer):
                    return True
                case ast.Return(ast.expr() as value) if not depth and _has(value, key, names):
                    return True
                case ast.Call(callee, given, named):
                    # The key alone is no value, as in `state_dict.get(key)`.
                    values = [it for it in (*given, *named) if not isinstance(it, ast.Constant)]
                    is_given = any(_has(it, key, names) for it in values)
                    if is_given and self._is_kept_by(callee, key, depth):
                        return True
        return False

    def _is_kept_by(self, callee: ast.expr, key: str, depth: int) -> bool:
        is_lookup = _last_name(callee) == "get"
        if (
            is_lookup
            or _is_pure(self._object(callee))
            or _ONLY_TELLS.fullmatch(ast.unparse(callee))
        ):
            return False
        code = self._code(callee)
        return code is None or depth == _DEEPEST or code.keeps(key, code._parameters, depth + 1)

    def _code(self, callee: ast.expr) -> _Code | None:
        function = self._object(callee)
        if type(function) is FunctionType and type(own := inspect.unwrap(function)) is FunctionType:
            return code if (code := _code_of(own)).nodes else None
        return None

    def _object(self, node: ast.expr) -> object:
        """Return what a global name or an attribute of a module stands for."""
        match node:
            case ast.Name(name) if name not in self._parameters | self._variables:
                return ChainMap(self._imports, self._globals, vars(builtins)).get(name, _UNKNOWN)
            case ast.Attribute(owner, name) if isinstance(
                module := self._object(owner), ModuleType
            ):
                return vars(module).get(name, _UNKNOWN)
        return _UNKNOWN

    @cached_property
    def _imports(self) -> dict[str, object]:
        """The names that the function imports as it runs, from modules that are loaded."""
        found = dict[str, object]()
        for node in self.nodes:
            if isinstance(node, ast.ImportFrom):
                with suppress(ImportError, KeyError):
                    name = "." * node.level + (node.module or "")
                    held = vars(sys.modules[resolve_name(name, self._globals.get("__package__"))])
                    found |= {it.asname or it.name: held[it.name] for it in node.names}
        return found


def _bindings(nodes: Iterable[ast.AST]) -> Iterator[tuple[list[ast.AST], ast.expr]]:
    """Yield each value that code assigns, with the nodes that receive it."""
    for node in nodes:
        match node:
            case ast.Assign(targets, value):
                pass
            case (
                ast.AugAssign(target, _, value)
                | ast.AnnAssign(target, _, ast.expr() as value)
                | ast.NamedExpr(target, value)
                | ast.For(target, value)
                | ast.comprehension(target, value)
            ):
                targets = [target]
            case _:
                continue
        parts = (it for each in targets for it in ast.walk(each))
        yield [it for it in parts if isinstance(getattr(it, "ctx", None), ast.Store)], value


def _has(node: ast.AST, key: str, names: Set[str]) -> bool:
    """Return whether a value comes from the entry `key`, or from a variable in `names`."""
    match node:
        case ast.Constant(value):
            return value == key
        case ast.Name(name):
            return name in names
        case ast.Compare(left, _, [right]) if ast.Constant not in (type(left), type(right)):
            # Whether the checkpoint fits this job says nothing about the training so far.
            return False
    return any(_has(it, key, names) for it in ast.iter_child_nodes(node))


def _is_pure(function: object) -> bool:
    return any(function is it for it in _PURE)


def _last_name(node: ast.expr) -> str:
    return node.id if isinstance(node, ast.Name) else getattr(node, "attr", "")
