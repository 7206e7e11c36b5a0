"""Reads from the source of a fork what its checkpoints keep beyond those of stock Megatron.

Unlike a watched save, this also works in a dry run, and for keys that only later saves have.
"""

from __future__ import annotations

import ast
import linecache
import re
from collections.abc import Iterator, Mapping, Set
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

IN_SNAPSHOTS: Final = re.compile(
    r"args|checkpoint_version|content_metadata|ft_state|iteration|model\d*|opt_param_scheduler"
    r"|num_floating_point_operations_so_far|optimizer|rerun_state_machine|rng_state|run_config"
    r"|train_state_metadata|fp32_from_fp16_params|grad_scaler|param_groups|param_state\w*|state"
    r"|param_to_group_meta"
)
"""The keys of a checkpoint or an optimizer's state dict for which a snapshot has code of its own.

An entry that follows from the flags and the layout needs no name here. See `derived_entries`.
"""
_FLAGS: Final = re.compile(r"args|flags|(\w+\.)*get_args\(\)")
_DERIVED_FROM: Final = {"args", "iteration", "int", "float", "str", "getattr"}


def source_of(function: Any) -> list[ast.AST]:
    """Return the nodes of the statement that defines a function, or none if it has no source."""
    code = getattr(function, "__code__", None)
    return [] if code is None else [*_parsed(code, code.co_filename)]


def definition_of(function: FunctionType) -> ast.FunctionDef | ast.Lambda | None:
    """Return the node that defines a function, if the source leaves no doubt about it."""
    nodes = (it for statement in source_of(function) for it in ast.walk(statement))
    if (name := function.__code__.co_name) != "<lambda>":
        return next(
            (it for it in nodes if isinstance(it, ast.FunctionDef) and it.name == name), None
        )
    found = [it for it in nodes if isinstance(it, ast.Lambda)]
    return found[0] if len(found) == 1 else None


@lru_cache
def functions_in(module: ModuleType) -> frozenset[str]:
    """Return the names of the functions at the top level of a module's file."""
    text = "".join(linecache.getlines(str(module.__file__)))
    return frozenset(re.findall(r"^def (\w+)", text, re.MULTILINE))


@lru_cache
def definition_in(module: ModuleType, name: str) -> ast.AST | None:
    """Return the node of a function in a module's file, whatever that name holds by now."""
    text = "".join(linecache.getlines(str(module.__file__)))
    found = re.search(rf"^def {re.escape(name)}\(.*?(?=^[\w@]|\Z)", text, re.MULTILINE | re.DOTALL)
    try:
        return ast.parse(found[0]).body[0] if found else None
    except SyntaxError:
        return None


@lru_cache
def _parsed(code: CodeType, file: str) -> list[ast.AST]:
    # `inspect.getsource` would take a tenth of a second of every recovery.
    last = max(end or 0 for _, end, _, _ in code.co_positions())
    lines = linecache.getlines(file)[code.co_firstlineno - 1 :]
    length = last - code.co_firstlineno + 1
    while length < len(lines) and lines[length].lstrip().startswith((")", "]", "}")):
        length += 1
    text = "".join(lines[:length])
    # The nodes keep their line numbers in the file.
    start = "if True:" if text[:1].isspace() else ""
    start += "\n" * (code.co_firstlineno - 1)
    try:
        return [*ast.parse(start + text).body]
    except SyntaxError:
        return []


def written_entries(source: list[ast.AST], flags: Mapping[str, Any]) -> dict[str, bool]:
    """Return the keys that code puts in a state dict, each with whether it may be state.

    A value that is computed from the flags and counters alone, such as a token count, is none.
    """
    found: dict[str, bool] = {}
    for node in _reachable(source, flags):
        for key, value in writes(node):
            names = {it.id for it in ast.walk(value) if isinstance(it, ast.Name)}
            # A flag may hold an object, whose methods can return anything.
            methods = (it.func for it in ast.walk(value) if isinstance(it, ast.Call))
            has_method = any(isinstance(it, ast.Attribute) for it in methods)
            found[key] = found.get(key, False) or has_method or not names <= _DERIVED_FROM
    return found


def strings_in(source: list[ast.AST]) -> set[str]:
    """Return the string literals in code, among which are the keys that it reads."""
    literals = (node.value for node in _reachable(source, {}) if isinstance(node, ast.Constant))
    return {value for value in literals if isinstance(value, str)}


def restored_arguments(source: list[ast.AST]) -> frozenset[str]:
    """Return the attributes of `args` that `load_checkpoint` takes from the checkpoint."""
    found = set()
    for node in _reachable(source, {}):
        match node:
            case ast.Assign([ast.Attribute(ast.Name("args"), name)], value):
                if re.search(r"\b(checkpoint_args|ckpt_args|state_dict)\b", ast.unparse(value)):
                    found.add(name)
    return frozenset(found)


def assigned_arguments(source: list[ast.AST], stateless: Set[str]) -> set[str]:
    """Return the attributes of `args` that code sets from more than the `stateless` variables."""
    found = set()
    assignments = [*_assignments(source)]
    # Code may change a flag for the time of one call, and then put back what it has kept.
    kept = {(ast.unparse(target), ast.unparse(value)) for target, value in assignments}
    restored = {target for target, value in kept if (value, target) in kept}
    for target, value in assignments:
        names = {it.id for it in ast.walk(value) if isinstance(it, ast.Name)}
        if ast.unparse(target) in restored or names <= stateless:
            continue
        while isinstance(target, ast.Attribute | ast.Subscript):
            if isinstance(target, ast.Attribute) and _FLAGS.fullmatch(ast.unparse(target.value)):
                found.add(target.attr)
            target = target.value
    return found


def _assignments(source: list[ast.AST]) -> Iterator[tuple[ast.expr, ast.AST]]:
    """Yield each target with the code from which its new value comes."""
    for node in (it for statement in source for it in ast.walk(statement)):
        match node:
            case ast.Assign([ast.Tuple(parts)], ast.Tuple(values)) if len(parts) == len(values):
                yield from zip(parts, values, strict=True)
            case ast.Assign([ast.Tuple(targets)] | targets, value):
                yield from ((it, value) for it in targets)
            case ast.AnnAssign(target, _, ast.expr() as value):
                yield target, value
            case ast.AugAssign(target):
                yield target, node
            case ast.Call(ast.Name("setattr"), [owner, ast.Constant(str(name)), value]):
                yield ast.Attribute(owner, name, ast.Store()), value


@lru_cache
def flags_in(module: ModuleType) -> frozenset[str]:
    """Return the attributes of `args` that a module's file uses, and the words in its quotes."""
    text = "".join(linecache.getlines(str(module.__file__)))
    return frozenset(re.findall(r"""(?:args\.|['"](?=\w+['"]))(\w+)""", text))


def results_of(source: list[ast.AST]) -> int:
    """Return the length of the tuple that a function returns at its end, or else 0."""
    match source:
        case [ast.FunctionDef(body=[*_, ast.Return(ast.Tuple(results))])]:
            return len(results)
    return 0


def writes(node: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield the keys of a state dict that a node sets or fills, each with the value."""
    match node:
        case ast.Assign([ast.Subscript() as target], value):
            yield from ((key, value) for key in _key_of(target))
        case ast.Call(ast.Attribute(ast.Subscript() as target, "update" | "append" | "extend")):
            yield from ((key, it) for key in _key_of(target) for it in (*node.args, *node.keywords))
        case ast.Call(ast.Attribute(ast.Name("state_dict"), "update"), given, named):
            yield from ((it.arg, it.value) for it in named if it.arg)
            for entries in given:
                yield from _literal(entries)
        case ast.Assign([ast.Name("state_dict")], entries) | ast.Return(
            ast.BinOp(_, ast.BitOr(), entries) | (ast.Dict() as entries)
        ):
            yield from _literal(entries)


def _key_of(target: ast.Subscript) -> Iterator[str]:
    match target:
        case ast.Subscript(ast.Subscript() as outer):
            yield from _key_of(outer)
        case ast.Subscript(ast.Name(name), ast.Constant(str(key))):
            if re.fullmatch(r"(\w+_)?(state|state_dict|sd)", name):
                yield key


def _literal(entries: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    if isinstance(entries, ast.Dict):
        for key, value in zip(entries.keys, entries.values, strict=True):
            if isinstance(key, ast.Constant) and isinstance(key.value, str):
                yield key.value, value


def _reachable(source: list[ast.AST], flags: Mapping[str, Any]) -> Iterator[ast.AST]:
    """Yield the nodes that may name a key, unless they need a flag which the job does not have."""
    nodes = list(source)
    while nodes:
        yield (node := nodes.pop())
        if isinstance(node, ast.If) and _is_off(node.test, flags):
            nodes += node.orelse
        else:
            nodes += _relevant_parts(node)


@lru_cache(maxsize=10_000)
def _relevant_parts(node: ast.AST) -> list[ast.AST]:
    """Return the nearest nodes below one that matter. Every recovery walks the same code again."""
    found = list[ast.AST]()
    below = [*ast.iter_child_nodes(node)]
    while below:
        if isinstance(
            part := below.pop(), ast.If | ast.Assign | ast.Call | ast.Return | ast.Constant
        ):
            found.append(part)
        else:
            below += ast.iter_child_nodes(part)
    return found


def _is_off(test: ast.AST, flags: Mapping[str, Any]) -> bool:
    match test:
        case ast.Attribute(ast.Name("args"), flag) | ast.Call(
            ast.Name("getattr"), [ast.Name("args"), ast.Constant(str(flag)), *_]
        ):
            return not flags.get(flag, True)
        case ast.Compare(
            ast.Attribute(ast.Name("args"), flag), [ast.IsNot()], [ast.Constant(None)]
        ):
            return flags.get(flag, True) is None
        case ast.BoolOp(ast.And(), tests):
            return any(_is_off(each, flags) for each in tests)
    return False
