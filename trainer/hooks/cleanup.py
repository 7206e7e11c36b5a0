"""Finds the user's code that would run if a rank left its script. This does not import torch.

torchrun kills the healthy ranks after a failure, so scripts rely on their cleanup code running only
at their own end. Whatever is not known to be harmless counts as such code.

`except Exception` is harmless, as are the decorators and context managers of torch and Megatron.
Code inside the package `megatron` counts as Megatron's, even in a fork.
"""

from __future__ import annotations

import ast
import inspect
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import ContextDecorator, nullcontext, redirect_stderr, redirect_stdout
from functools import cache
from itertools import takewhile
from pathlib import Path
from tempfile import _TemporaryFileWrapper
from types import FrameType, GeneratorType
from typing import Any, Final

from everstep.trainer.hooks.imports import LIBRARIES, is_library
from everstep.trainer.hooks.owners import Owners, package_of
from everstep.trainer.script import code_archive

_FRAMEWORKS: Final = LIBRARIES | {"everstep", "nvidia_resiliency_ext", "nvtx"}
_HARMLESS: Final = (nullcontext, redirect_stdout, redirect_stderr, open)


def is_users(module: object) -> bool:
    """Return whether a module is neither Python's nor part of the stack that Megatron runs on."""
    package = package_of(module)
    return package not in _FRAMEWORKS and package not in _of_interpreter()


@cache
def _of_interpreter() -> set[str]:
    """Return Python's packages, and those that `sitecustomize` has loaded before everstep."""
    first = takewhile(lambda name: name != "everstep" and not is_library(name), [*sys.modules])
    return {*sys.stdlib_module_names, *map(package_of, first)} - {"__main__"}


def on_stack(error: BaseException) -> str:
    """Return a clause that names the cleanup code which raising `error` here would run, or ""."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_globals is vars(code_archive):
            break
        if found := _in_frame(frame, type(error)):
            return f"leaving the script would run {found}"
    return ""


def in_objects(objects: Sequence[Any], owners: Owners) -> str:
    """Return a clause that names the cleanup code which freeing `objects` would run, or ""."""
    for kind in {*map(type, objects)}:
        finalizers = (vars(base).get("__del__") for base in inspect.getmro(kind))
        if any(owners.is_scripts(it) for it in finalizers if it is not None):
            return f"leaving the script would run {kind.__name__}.__del__"
    for each in objects:
        if type(each) is _TemporaryFileWrapper and each._closer.delete and not each.closed:
            return f"leaving the script would remove its temporary file {each.name}"
        if type(each) is GeneratorType and (frame := each.gi_frame) is not None:
            is_scripts = owners.belongs_to_run(frame.f_globals)
            if is_scripts and (found := _in_frame(frame, GeneratorExit)):
                return f"leaving the script would run {found}"
    return ""


def _in_frame(frame: FrameType, raised: type[BaseException]) -> str:
    code = frame.f_code
    module = frame.f_globals.get("__name__")
    if not code.co_exceptiontable:
        return ""
    if module == "contextlib" and code.co_qualname.startswith(ContextDecorator.__name__):
        manager = frame.f_locals["self"]
        if is_users(owner := getattr(manager, "func", manager).__module__):
            return f"a context manager of {owner} that decorates a function"
    if not is_users(module):
        return ""
    if (tree := _parsed(code.co_filename)) is None:
        return f"any handlers in {code.co_filename}, whose source cannot be read"
    for node in _around(tree, frame.f_lineno):
        if keyword := _cleanup_of(node, frame, raised):
            return f"the `{keyword}` around line {frame.f_lineno} of {Path(code.co_filename).name}"
    return ""


@cache
def _parsed(file: str) -> ast.AST | None:
    try:
        return ast.parse(code_archive.source(file))
    except (OSError, SyntaxError, ValueError):
        return None


def _around(tree: ast.AST, line: int) -> Iterator[ast.stmt]:
    """Yield the statements that enclose a line within its function, from the inside out."""
    found = [it for it in ast.walk(tree) if isinstance(it, ast.stmt) and _spans([it], line)]
    for node in reversed(found):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and _spans(node.body, line):
            return
        yield node


def _spans(block: list[ast.stmt], line: int) -> bool:
    return block[0].lineno <= line <= (block[-1].end_lineno or line)


def _cleanup_of(node: ast.stmt, frame: FrameType, raised: type[BaseException]) -> str:
    """Return the keyword of the part of a statement that an exception in it would run, or ""."""
    if isinstance(node, ast.With | ast.AsyncWith):
        return "" if all(_is_harmless(it.context_expr, frame) for it in node.items) else "with"
    if isinstance(node, ast.Try | ast.TryStar):
        if node.finalbody and not _spans(node.finalbody, frame.f_lineno):
            return "finally"
        is_tried = _spans(node.body, frame.f_lineno)
        if is_tried and any(_may_catch(it.type, frame, raised) for it in node.handlers):
            return "except"
    return ""


def _may_catch(caught: ast.expr | None, frame: FrameType, raised: type[BaseException]) -> bool:
    if isinstance(caught, ast.Tuple):
        return any(_may_catch(it, frame, raised) for it in caught.elts)
    kind = _value_of(caught, frame)
    return not isinstance(kind, type) or issubclass(raised, kind)


def _is_harmless(manager: ast.expr, frame: FrameType) -> bool:
    if isinstance(manager, ast.IfExp):
        return _is_harmless(manager.body, frame) and _is_harmless(manager.orelse, frame)
    value = _value_of(manager.func if isinstance(manager, ast.Call) else manager, frame)
    if any(value is it or type(value) is it for it in _HARMLESS):
        return True
    module = str(getattr(value, "__module__", ""))
    if module == "contextlib" and (inner := getattr(getattr(value, "gen", None), "gi_frame", None)):
        module = inner.f_globals["__name__"]
    # torch's profiler ends by calling the script's `on_trace_ready`.
    return package_of(module) in _FRAMEWORKS and not module.startswith("torch.profiler")


def _value_of(expression: ast.expr | None, frame: FrameType) -> object:
    """Look up a dotted name without running any code. Anything else gives None."""
    if isinstance(expression, ast.Name):
        scopes = frame.f_locals, frame.f_globals, frame.f_builtins
        return next((it[expression.id] for it in scopes if expression.id in it), None)
    if isinstance(expression, ast.Attribute):
        return inspect.getattr_static(_value_of(expression.value, frame), expression.attr, None)
    return None
