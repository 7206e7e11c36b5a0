"""Reads the defaults of flags from the source of a job, since a checkpoint has only the values.

The source is never run. An export may lack the job's GPUs and libraries, and need not trust it.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

_UNKNOWN: Final = object()
"""A default that only running the code would tell. It equals no value."""
_OF_ACTIONS: Final = {"store_true": False, "store_false": True}


class FlagDefaults:
    """The flags that some Python files declare. `files` has the text of each, by its path."""

    def __init__(self, files: Mapping[str, str]) -> None:
        self._parsers = [text for text in files.values() if "add_argument" in text]
        self._megatron = [text for path, text in files.items() if "/megatron/" in path]
        self._classes: dict[str, list[str]] = {}
        for text in files.values():
            for name in re.findall(r"\nclass (\w+)", f"\n{text}"):
                self._classes.setdefault(name, []).append(text)
        self._declared: dict[str, list[object]] = {}
        for module in map(_parsed, self._parsers):
            for call in (it for it in ast.walk(module) if isinstance(it, ast.Call)):
                for name, default in self._flags_of(call, module):
                    self._declared.setdefault(name, []).append(default)

    def is_default(self, name: str, arguments: Mapping[str, Any]) -> bool | None:
        """Return whether nobody chose the value of an argument, or None if no file knows it."""
        setters = [text for text in self._megatron if f"args.{name} = " in text]
        if not (defaults := self._declared.get(name)):
            # Megatron also keeps in its arguments what it computes from the flags. Code that fills
            # in or converts a value shows a flag, whose script is not among the files.
            word = rf"\b{re.escape(name)}\b"
            is_flag = any(f"--{name.replace('_', '-')}" in it for it in self._parsers) or any(
                re.search(rf"{word}( = .*{word}| is None)|(hasattr\(|not args\.).*{word}", it)
                for it in setters
            )
            return True if setters and not is_flag else None
        if all(it is None for it in defaults):
            defaults = [
                it for text in setters for it in self._instead_of_none(name, text, arguments)
            ]
        # Files that disagree leave open which of them the job has used.
        return bool(defaults) and all(_is_same(it, arguments[name]) for it in defaults)

    def _instead_of_none(self, name: str, text: str, args: Mapping[str, Any]) -> Iterator[object]:
        """Yield the values with which Megatron fills in a flag that was not given."""
        for node in ast.walk(module := _parsed(text)):
            if isinstance(node, ast.If) and ast.unparse(node.test) == f"args.{name} is None":
                match node.body:
                    case [ast.Assign([target], value)] if ast.unparse(target) == f"args.{name}":
                        other = ast.unparse(value).partition("args.")[2]
                        yield args.get(other, self._value(value, module))

    def _flags_of(self, call: ast.Call, module: ast.Module) -> Iterator[tuple[str, object]]:
        match call:
            case ast.Call(ast.Attribute(_, "add_argument"), given, keywords):
                options = {it.arg: self._value(it.value, module) for it in keywords}
                names = (str(self._value(it, module)) for it in given)
                first = next((it[2:] for it in names if it.startswith("--")), "")
                default = options.get("default", _OF_ACTIONS.get(str(options.get("action"))))
                yield str(options.get("dest") or first.replace("-", "_")), default
            case ast.Call(ast.Name(maker), [ast.Name(config), *_], keywords) if "Argument" in maker:
                # Megatron makes a flag of each field of a dataclass.
                options = {it.arg: self._value(it.value, module) for it in keywords}
                prefix = f"{options['prefix']}_" if options.get("prefix") else ""
                excluded = options.get("exclude")
                for name, default in self._fields(config).items():
                    if not (isinstance(excluded, list) and name in excluded):
                        yield prefix + name, default

    def _fields(self, config: str, heirs: tuple[str, ...] = ()) -> dict[str, object]:
        """Return the defaults of a class's fields, with those that it inherits."""
        found: dict[str, object] = {}
        for module in map(_parsed, () if config in heirs else self._classes.get(config, ())):
            fields: dict[str, object] = {}
            for node in module.body:
                if isinstance(node, ast.ClassDef) and node.name == config:
                    for base in reversed(node.bases):
                        fields |= self._fields(ast.unparse(base), (*heirs, config))
                    fields |= _own_fields(node, module)
            found |= {n: it if found.get(n, it) == it else _UNKNOWN for n, it in fields.items()}
        return found

    def _value(self, node: ast.expr, module: ast.Module) -> object:
        if isinstance(node, ast.Attribute):
            return self._fields(ast.unparse(node.value)).get(node.attr, _UNKNOWN)
        return _constant(node, module)


def _own_fields(config: ast.ClassDef, module: ast.Module) -> Iterator[tuple[str, object]]:
    for node in config.body:
        match node:
            case ast.AnnAssign(ast.Name(name), _, ast.Call(ast.Name("field"), _, keywords)):
                given = {it.arg: it.value for it in keywords}
                made = getattr(given.get("default_factory"), "body", None)
                # Its metadata may give the flag another name or default.
                meta = _entry(given.get("metadata"), "argparse_meta")
                default = _entry(meta, "default") or given.get("default") or made
                yield getattr(_entry(meta, "dest"), "value", name), _constant(default, module)
            case ast.AnnAssign(ast.Name(name), _, ast.expr() as default):
                yield name, _constant(default, module)


def _entry(node: ast.expr | None, key: str) -> ast.expr | None:
    pairs = zip(node.keys, node.values, strict=True) if isinstance(node, ast.Dict) else ()
    return next((value for it, value in pairs if getattr(it, "value", None) == key), None)


def _constant(node: ast.expr | None, module: ast.Module) -> object:
    """Return the value of a literal, of a product or power of two literals, or of a constant."""
    for statement in module.body if isinstance(named := node, ast.Name) else ():
        match statement:
            case ast.Assign([target], value) | ast.AnnAssign(target, _, value):
                if ast.unparse(target) == getattr(named, "id", ""):
                    node = value
    with suppress(ValueError, TypeError, ArithmeticError):
        match node:
            case ast.BinOp(ast.Constant(int(left)), ast.Mult(), ast.Constant(int(right))):
                return left * right
            case ast.BinOp(ast.Constant(int(left)), ast.Pow(), ast.Constant(int(right))):
                return float(left) ** right
            case ast.expr():
                return ast.literal_eval(node)
    return _UNKNOWN


def _is_same(default: object, value: object) -> bool:
    if isinstance(default, list | tuple) and isinstance(value, list | tuple):
        return list(default) == list(value)
    return default == value


@lru_cache
def _parsed(text: str) -> ast.Module:
    try:
        return ast.parse(text)
    except (SyntaxError, ValueError):
        return ast.Module([], [])
