"""Reads from the source of a script's wrapper of saving or loading whether it may add state.

The first failure may come before any save can be watched, and not all state is in files. So this
follows each value through the wrapper and its helpers, without running them. A wrapper may look at
anything, in order to decide or to log. It is suspect as soon as a value that may be state goes
anywhere else, and wherever its code cannot be followed. A number with a name in capitals is
taken for a constant.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import linecache
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from enum import IntEnum
from functools import partial
from pathlib import Path, PurePath
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from everstep.trainer.features.snapshots.added_state.checkpoint_code import (
    definition_in,
    definition_of,
    restored_arguments,
)
from everstep.trainer.hooks import origins

SAVING: Final = ("save_checkpoint", "generate_state_dict", "save_checkpoint_and_time")
FUNCTIONS: Final = (*SAVING, "load_checkpoint")
_DEEPEST: Final = 12
_PLAIN_FLAGS: Final = {"save", "load", "rank", "world_size", "train_iters", "save_interval"}
_PLAIN_RESULT: Final = re.compile(
    r"builtins\.(abs|all|any|bool|dict|enumerate|float|format|getattr|hasattr|int|isinstance|len"
    r"|list|max|min|print|range|repr|round|sorted|str|sum|tuple|type|zip|\w+Error)"
    r"|(time|datetime|math|logging|_?warnings|traceback|gc)\..*|inspect\.(stack|currentframe)"
    r"|posixpath\.(join|\w+name)|os\.getenv|pathlib\..*Path|contextlib\.(suppress|nullcontext)"
    r"|torch\..*\.(barrier|synchronize|empty_cache|get_rank|get_world_size|is_initialized|no_grad"
    r"|\w*memory_(allocated|reserved)|range(_push|_pop)?|record_function)"
    r"|megatron\..*\.((print|warn|is)_\w+|\w+_rank|get_\w+_world_size|get_checkpoint_\w*name"
    r"|report_memory|get_timers|maybe_finalize_async_save)"
)
"""The functions that keep nothing, and return state only if they are given some."""
_ON_FILES: Final = re.compile(
    r"(_?io|os|posix|posixpath|genericpath|pathlib|glob|shutil|subprocess|json)\..*"
)
"""The functions that can write only what they are given."""
_WATCHED: Final = re.compile(
    r"(_?io|genericpath|posixpath|pathlib|glob|shutil|json|_?pickle|yaml)\..*|numpy.*\.savez?"
    r"|(os|posix)\.(listdir|scandir|walk|stat|makedirs|mkdir|remove|rename|replace)"
    r"|torch\.serialization\.save|builtins\.print"
)
"""The functions whose files a watched save shows, even outside --save."""
_WATCHED_METHOD: Final = re.compile(
    r"write(_text|_bytes)?|flush|close|mkdir|touch|exists|is_(file|dir)|iterdir|glob|state_dict"
)
_LOOKING: Final = re.compile(
    r"debug|info|warning|error|exception|log|add_scalar|get|keys|values|items?|format|join"
    r"|[lr]?(split|strip|just)|(starts|ends)with|lower|upper|now|strftime|total_seconds"
)
"""The methods of loggers, clocks, strings and dicts that keep nothing."""
_LOGGERS: Final = ("loguru.", "structlog.", "wandb.", "tensorboardX.")
_COMPARED: Final = (ast.stmt, ast.Call)
"""The pieces of code in which a copy is compared with Megatron's function."""
_UNKNOWN: Final = object()


class _Kind(IntEnum):
    PLAIN = 0
    """Made of constants, folders, the time and the iteration that is being saved."""
    MEGATRONS = 1
    """An argument or result of Megatron's function, which may be passed on as it is."""
    STATE = 2


class _Value(NamedTuple):
    kind: _Kind
    known: Any = _UNKNOWN
    """The object itself, if it exists before the wrapper runs."""


_PLAIN, _MEGATRONS, _STATE = map(_Value, _Kind)
_FLAGS: Final = _Value(_Kind.STATE, object())


class _Suspect(Exception):
    """Raised with the place of code that may keep state, or without it if a caller knows it."""


def suspect_code(
    function: object, name: str, megatron: Sequence[ModuleType], *, ignores_files: bool = False
) -> str:
    """Say where the script's version of `name` may add state, or return "" if it adds none.

    `megatron` has the modules with Megatron's own `FUNCTIONS`. With `ignores_files`, only what a
    watched save would not show counts.
    """
    calls = _Calls(name == "load_checkpoint", megatron, ignores_files)
    nodes = ast.walk(calls.original(name) or ast.Pass())
    first = next((it.arg for it in nodes if isinstance(it, ast.arg)), "")
    try:
        result = calls.call(function, [_PLAIN] if first == "iteration" else [], {}, _MEGATRONS)
    except _Suspect as suspect:
        return str(suspect) or "code without readable source"
    except Exception as error:  # An odd object of the script must not stop the job.
        return f"code whose reading raised {type(error).__name__}"
    return "what it returns" if result.kind is _Kind.STATE else ""


def _made_of(values: Iterable[_Value]) -> _Value:
    return _STATE if any(it.kind for it in values) else _PLAIN


def _either(*values: _Value) -> _Value:
    is_same = all(it.known is values[0].known for it in values)
    return _Value(max(it.kind for it in values), values[0].known if is_same else _UNKNOWN)


def _require(is_harmless: object) -> None:
    if not is_harmless:
        raise _Suspect


@dataclass(frozen=True)
class _Calls:
    """Judges the calls of known functions, within a load or else a save."""

    is_load: bool
    megatron: Sequence[ModuleType]
    ignores_files: bool
    depth: int = 0
    is_logging: bool = False
    """Whether this is within a script's function for logging, which may keep its own notes."""
    depends_on_state: bool = False
    """Whether state may decide if this runs, so that even an empty file could record it."""

    def call(
        self, function: Any, given: list[_Value], named: dict[str, _Value], rest: _Value | None
    ) -> _Value:
        """Return the result of a call, in which `rest` stands for all starred arguments."""
        if type(function) is partial:
            bound = [_constant(it) for it in function.args]
            named = {name: _constant(it) for name, it in function.keywords.items()} | named
            return self.call(function.func, bound + given, named, rest)
        if type(function) is MethodType:
            return self.call(function.__func__, [_constant(function.__self__), *given], named, rest)
        if origins.is_transparent(function):
            return self.call(function.__wrapped__, given, named, rest)
        values = [*given, *named.values(), rest or _PLAIN]
        name = origins.full_name(function)
        if function is print:  # A framework may have replaced it with its logger.
            name = "builtins.print"
        module, _, short = name.rpartition(".")
        if short in FUNCTIONS and sys.modules.get(module) in self.megatron:
            # A patch library may have compiled it from edited source.
            _require(definition_of(function))
            _require(_either(*values).kind is not _Kind.STATE)
            return _MEGATRONS
        if _PLAIN_RESULT.fullmatch(name) and "file" not in named:
            return _made_of(values)
        if self.ignores_files and _WATCHED.fullmatch(name):
            return _STATE if self.is_load else _made_of(values)
        if _ON_FILES.fullmatch(name) or name == "builtins.print":
            return self.use_files(values)
        if re.fullmatch(r"megatron\..*\.get_\w+", name):
            return _FLAGS if name.endswith(".get_args") else _STATE
        if type(function) is not FunctionType:
            method = inspect.getattr_static(type(function), "__call__", None)
            _require(type(method) is FunctionType)
            return self.call(method, [_constant(function), *given], named, rest)
        _require(self.depth < _DEEPEST and _is_followed(function))
        is_logging = self.is_logging or short.startswith(("log_", "print_", "warn"))
        within = replace(self, depth=self.depth + 1, is_logging=is_logging)
        return _Body(function, within).run(given, named, rest)

    def use_files(self, values: Iterable[_Value]) -> _Value:
        """Let a save mark, copy or delete checkpoints. Whatever a load reads may be state."""
        _require(not (self.is_load or self.depends_on_state) and _made_of(values) is _PLAIN)
        return _PLAIN

    def original(self, name: str) -> ast.AST | None:
        """Return the source of Megatron's own function, even if the script has replaced it."""
        return next(filter(None, (definition_in(it, name) for it in self.megatron)), None)


def _is_followed(function: object) -> bool:
    package = origins.full_name(function).partition(".")[0]
    return origins.is_scripts(function) and package not in sys.stdlib_module_names


def _constant(value: object) -> _Value:
    return _Value(_Kind.PLAIN if isinstance(value, str | PurePath) else _Kind.STATE, value)


def _is_literal(value: object) -> bool:
    if isinstance(value, tuple | frozenset):
        return all(map(_is_literal, value))
    return isinstance(value, int | float | str | bytes | PurePath)


class _Body:
    """One call of a script's function. A variable has the worst of all values that it gets."""

    def __init__(self, function: FunctionType, calls: _Calls) -> None:
        if (definition := definition_of(function)) is None:
            raise _Suspect
        self._function = function
        self._definition = definition
        self._calls = calls
        self._variables: dict[str, _Value] = {}
        self._result = _PLAIN
        stock = _statements(calls.original(function.__code__.co_name))
        is_copy = stock and 2 * len(stock & _statements(definition)) > len(stock)
        self._stock = stock if is_copy else set()
        """The code that a copy of Megatron's function may have without being judged for it."""

    def run(self, given: list[_Value], named: dict[str, _Value], rest: _Value | None) -> _Value:
        if self._stock and self._calls.ignores_files:
            return self._run_as_fork(_either(*given, *named.values(), rest or _PLAIN))
        self._bind(given, named, rest)
        if isinstance(self._definition, ast.Lambda):
            return self._value(self._definition.body)
        self._values(self._definition.body)
        return self._result

    def _run_as_fork(self, given: _Value) -> _Value:
        """Accept an edited copy, whose files and whose keys in the checkpoint a save will show."""
        original = self._calls.original(self._function.__code__.co_name)
        assert original is not None
        _require(given.kind is not _Kind.STATE)
        _require(restored_arguments([self._definition]) <= restored_arguments([original]))
        return _MEGATRONS

    def _bind(self, given: list[_Value], named: dict[str, _Value], rest: _Value | None) -> None:
        parameters = inspect.signature(self._function, follow_wrapped=False).parameters
        for index, (name, it) in enumerate(parameters.items()):
            if it.kind is it.VAR_POSITIONAL:
                value = _either(rest or _PLAIN, *given[index:])
            elif it.kind is it.VAR_KEYWORD:
                value = _either(rest or _PLAIN, *(named[key] for key in named.keys() - parameters))
            elif it.kind is not it.KEYWORD_ONLY and index < len(given):
                value = given[index]
            elif it.default is it.empty or isinstance(it.default, str | int | float | None):
                value = named.get(name, rest or _PLAIN)
            else:
                value = named.get(name, _constant(it.default))
            self._variables[name] = value

    def _values(self, nodes: Iterable[ast.AST]) -> list[_Value]:
        return [self._value(node) for node in nodes]

    def _value(self, node: ast.AST) -> _Value:
        try:
            if self._is_stock(node):
                return self._run_stock(node)
            if isinstance(node, ast.expr):
                return self._evaluate(node)
            return self._execute(node)
        except _Suspect as suspect:
            if suspect.args or not hasattr(node, "lineno"):
                raise
            file = Path(self._function.__code__.co_filename).name
            raise _Suspect(f"line {node.lineno} of {file}") from None

    def _is_stock(self, node: ast.AST) -> bool:
        if not (self._stock and isinstance(node, _COMPARED) and ast.dump(node) in self._stock):
            return False
        names = (it.id for it in ast.walk(node) if isinstance(it, ast.Name))
        return all(self._variables.get(name, _PLAIN).kind is not _Kind.STATE for name in names)

    def _run_stock(self, node: ast.AST) -> _Value:
        """Accept a line of Megatron's, but not the script's versions of the functions in it."""
        for part in ast.walk(node):
            match part:
                case ast.Name(name, ast.Store()):
                    self._variables[name] = _MEGATRONS
                case ast.Call(ast.Name(name)):
                    function = self._look_up(name).known
                    # What Megatron itself has under this name is no part of the copy.
                    is_shared = any(vars(it).get(name) is function for it in self._calls.megatron)
                    if type(function) is FunctionType and _is_followed(function) and not is_shared:
                        result = self._calls.call(function, [], {}, _MEGATRONS)
                        _require(name not in FUNCTIONS or result.kind is not _Kind.STATE)
        return _MEGATRONS

    def _execute(self, node: ast.AST) -> _Value:
        match node:
            case ast.Assign(targets, value):
                for target in targets:
                    self._assign(target, self._value(value))
            case ast.AnnAssign(target, _, ast.expr() as value):
                self._assign(target, self._value(value))
            case ast.AugAssign(target, _, value):
                # This may change an object in place, whatever the variable that holds it.
                _require(not self._value(value).kind)
                self._assign(target, _PLAIN)
            case ast.Delete(targets):
                for target in targets:
                    self._assign(target, _PLAIN)
            case ast.If(test, body, otherwise):
                with self._depending_on(test):
                    self._values(body + otherwise)
            case ast.For(target, items) | ast.comprehension(target, items):
                self._assign(target, _made_of([self._value(items)]))
                with self._depending_on(items):
                    return self._repeat(node)
            case ast.While(test):
                with self._depending_on(test):
                    self._repeat(node)
            case ast.withitem(context, variable):
                entered = self._value(context)
                _require(isinstance(context, ast.Call) or not entered.kind)
                if variable:
                    self._assign(variable, entered)
            case ast.Return(ast.expr() as value):
                self._result = _either(self._result, self._value(value))
            case ast.Import(aliases):
                for it in aliases:
                    name = it.name if it.asname else it.name.partition(".")[0]
                    self._variables[it.asname or name] = _constant(sys.modules.get(name, _UNKNOWN))
            case ast.ImportFrom(module, aliases, level):
                owner = _STATE if level else _constant(sys.modules.get(str(module), _UNKNOWN))
                for it in aliases:
                    self._variables[it.asname or it.name] = _attribute(owner, it.name)
            case ast.FunctionDef() | ast.ClassDef() | ast.Match():
                raise _Suspect
            case _:
                return _made_of(self._values(ast.iter_child_nodes(node)))
        return _PLAIN

    @contextmanager
    def _depending_on(self, condition: ast.expr) -> Iterator[None]:
        outer = self._calls
        if self._value(condition).kind is _Kind.STATE:
            self._calls = replace(outer, depends_on_state=True)
        yield
        self._calls = outer

    def _repeat(self, loop: ast.AST) -> _Value:
        """Go through a loop until no variable gets worse."""
        while True:
            before = [it.kind for it in self._variables.values()]
            value = _made_of(self._values(ast.iter_child_nodes(loop)))
            if before == [it.kind for it in self._variables.values()]:
                return value

    def _assign(self, target: ast.expr, value: _Value) -> None:
        match target:
            case ast.Name(name) if self._is_local(name):
                before = self._variables.get(name, value)
                if self._calls.is_load and before.kind and not value.kind:
                    value = _STATE  # A snapshot's load would not replace the result in this way.
                self._variables[name] = _either(value, before)
            case ast.Tuple(parts) | ast.List(parts):
                for part in parts:
                    self._assign(part, _Value(value.kind))
            case ast.Starred(part):
                self._assign(part, value)
            case _:
                key = self._value(target.slice) if isinstance(target, ast.Subscript) else _PLAIN
                if isinstance(target, ast.Attribute | ast.Subscript):
                    # The flags and Megatron's arguments go into the checkpoint.
                    owner = self._value(target.value)
                    _require(owner.kind is not _Kind.MEGATRONS and owner.known is not _FLAGS.known)
                # Even a constant that a load sets can be state, such as "has resumed".
                is_seen = self._calls.is_load and not self._calls.is_logging
                _require(not (value.kind or key.kind or is_seen))

    def _evaluate(self, node: ast.expr) -> _Value:
        match node:
            case ast.Name(name):
                return self._look_up(name)
            case ast.Attribute(owner, name):
                return _attribute(self._value(owner), name)
            case ast.Call():
                return self._call(node)
            case ast.Starred(inner):
                return _Value(self._value(inner).kind)
            case ast.Tuple(parts):
                return _either(_PLAIN, *self._values(parts))
            case ast.IfExp(test, first, second):
                condition = self._value(test)
                value = _either(*self._values([first, second]))
                return value if value.kind else _made_of([condition])
            case ast.NamedExpr(target, inner):
                self._assign(target, value := self._value(inner))
                return value
            case ast.Yield(ast.expr() as inner) | ast.YieldFrom(inner):
                self._result = _either(self._result, self._value(inner))
        self._values(getattr(node, "generators", ()))
        return _made_of(self._values(ast.iter_child_nodes(node)))

    def _call(self, node: ast.Call) -> _Value:
        stars = (i for i, it in enumerate(node.args) if isinstance(it, ast.Starred))
        count = next(stars, len(node.args))
        given = self._values(node.args[:count])
        keywords = [it for it in node.keywords if not ast.unparse(it).startswith("file=sys.std")]
        named = {it.arg: self._value(it.value) for it in keywords if it.arg}
        starred = self._values([*node.args[count:], *(it.value for it in keywords if not it.arg)])
        values = [*given, *named.values(), *starred]
        function = self._value(node.func)
        if isinstance(node.func, ast.Attribute) and not _is_own_or_of_module(
            function.known, owner := self._value(node.func.value)
        ):
            if _LOOKING.fullmatch(node.func.attr):
                return _made_of([owner, *values])
            if self._calls.ignores_files and _WATCHED_METHOD.fullmatch(node.func.attr):
                return _made_of([owner, *values])
            if not owner.kind or node.func.attr == "append":
                return self._calls.use_files(values)
        if not function.kind:  # Such as Megatron's timers.
            return self._calls.use_files(values)
        rest = _either(_PLAIN, *starred) if starred else None
        return self._calls.call(function.known, given, named, rest)

    def _is_local(self, name: str) -> bool:
        code = self._function.__code__
        # The variable of a comprehension may be in none of these.
        own = code.co_varnames + code.co_cellvars
        others = code.co_names + code.co_freevars
        return name in own or name not in others

    def _look_up(self, name: str) -> _Value:
        function = self._function
        code = self._function.__code__
        if name in self._variables or name in code.co_varnames:
            return self._variables.get(name, _STATE)
        found = function.__globals__.get(name, vars(builtins).get(name, _UNKNOWN))
        if name in code.co_freevars and function.__closure__:
            found = _UNKNOWN
            with suppress(ValueError):  # The variable has no value yet.
                found = function.__closure__[code.co_freevars.index(name)].cell_contents
        # A number with another kind of name may be a counter that some other module sets.
        value = _PLAIN if name.isupper() and _is_literal(found) else _constant(found)
        if value.kind:
            return value
        source = "".join(linecache.getlines(code.co_filename))
        return _STATE if re.search(rf"\b(global|nonlocal) [\w, ]*\b{name}\b", source) else value


def _statements(definition: ast.AST | None) -> set[str]:
    nodes = ast.walk(definition) if definition else ()
    return {ast.dump(it) for it in nodes if isinstance(it, _COMPARED) and it is not definition}


def _is_own_or_of_module(function: object, owner: _Value) -> bool:
    """Return whether a function is judged by its code or its module, and not by a method's name."""
    inner = getattr(function, "__func__", function)
    if origins.full_name(inner).startswith(_LOGGERS):
        return False
    return type(owner.known) is ModuleType or (type(inner) is FunctionType and _is_followed(inner))


def _attribute(owner: _Value, name: str) -> _Value:
    if owner.known is _FLAGS.known and name in _PLAIN_FLAGS:
        return _PLAIN
    if owner.known is _UNKNOWN or not owner.kind:
        return _made_of([owner])
    found: Any = inspect.getattr_static(owner.known, name, _UNKNOWN)
    if found is os.environ or found is datetime or owner.known is datetime:
        return _PLAIN
    is_of_class = found is getattr(type(owner.known), name, None)
    if type(found) is FunctionType and is_of_class:
        found = MethodType(found, owner.known)
    return _Value(_Kind.STATE, found)
