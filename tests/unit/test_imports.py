"""The imports between the product's modules, read from their source.

A name is imported from the module that defines it, so that a reader finds it in one hop, and no
circle of imports leaves a module half made. Tests share code through support modules, and do not
import each other.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter

import pytest
from source_trees import PACKAGES, PRODUCT, modules

IMPORTERS = (*PACKAGES, "benchmarks", "tests")
EXPORTING_PACKAGES = ("everstep.elastic.protocol.messages",)
"""Packages that export the names that their own modules define."""


def names_bound(target: ast.expr) -> Iterator[str]:
    """The names that an assignment binds."""
    yield from (node.id for node in ast.walk(target) if isinstance(node, ast.Name))


@cache
def defined_names(tree: ast.Module) -> set[str]:
    """What a module defines itself, also within an `if` or `try` of its top level."""
    names: set[str] = set()
    left: list[ast.stmt] = list(tree.body)
    while left:
        match left.pop():
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                names.add(name)
            case ast.ClassDef(name=name):
                names.add(name)
            case ast.Assign(targets=targets):
                names.update(name for target in targets for name in names_bound(target))
            case ast.AnnAssign(target=target):
                names.update(names_bound(target))
            case ast.If(body=body, orelse=orelse):
                left += [*body, *orelse]
            case ast.Try(body=body, orelse=orelse, handlers=handlers):
                left += [*body, *orelse, *(each for handler in handlers for each in handler.body)]
            case ast.With(body=body):
                left += body
    return names


def statements(parent: ast.AST) -> Iterator[ast.AST]:
    """Walk a tree without its expressions, which are most of it and have no imports."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.expr):
            yield node
            yield from statements(node)


def forwarded_imports(trees: dict[str, ast.Module], name: str) -> list[str]:
    """Imports of module `name` that take a name from a module of `trees` that imported it."""
    found = []
    for node in statements(trees[name]):
        if not isinstance(node, ast.ImportFrom) or node.module not in PRODUCT:
            continue
        defined = defined_names(PRODUCT[node.module])
        if node.module in EXPORTING_PACKAGES:
            own = (tree for module, tree in PRODUCT.items() if module.startswith(f"{node.module}."))
            defined = defined.union(*map(defined_names, own))
        for alias in node.names:
            if alias.name not in defined and f"{node.module}.{alias.name}" not in PRODUCT:
                found.append(f"{name}:{node.lineno} {alias.name} from {node.module}")
    return found


def module_level(tree: ast.Module) -> Iterator[ast.stmt]:
    """Statements that run when the module is imported; not those of TYPE_CHECKING."""
    left: list[ast.stmt] = list(tree.body)
    while left:
        statement = left.pop()
        yield statement
        match statement:
            case ast.If(test=ast.Name(id="TYPE_CHECKING"), orelse=orelse):
                left += orelse
            case ast.If(body=body, orelse=orelse) | ast.Try(body=body, orelse=orelse):
                left += [*body, *orelse]
            case ast.With(body=body) | ast.ClassDef(body=body):
                left += body


def imported_modules(tree: ast.Module) -> set[str]:
    """Modules of the product that importing a module imports."""
    found: set[str] = set()
    for node in module_level(tree):
        match node:
            case ast.Import(names=aliases):
                found.update(alias.name for alias in aliases)
            case ast.ImportFrom(module=str(module), names=aliases):
                found.add(module)
                found.update(f"{module}.{alias.name}" for alias in aliases)
    return found & PRODUCT.keys()


@pytest.mark.parametrize("folder", IMPORTERS)
def test_a_name_is_imported_from_the_module_that_defines_it(folder: str) -> None:
    trees = modules(folder)
    assert trees, folder
    assert [each for name in trees for each in forwarded_imports(trees, name)] == []


def test_no_circle_of_imports() -> None:
    sorter = TopologicalSorter({name: imported_modules(tree) for name, tree in PRODUCT.items()})
    try:
        sorter.prepare()
    except CycleError as error:
        pytest.fail(f"modules import each other: {' -> '.join(error.args[1])}")


def imported_test_files(tree: ast.Module) -> set[str]:
    """The modules named test_* that a module imports anywhere, or takes a name from."""
    names: set[str] = set()
    for node in statements(tree):
        match node:
            case ast.Import(names=aliases):
                names.update(alias.name for alias in aliases)
            case ast.ImportFrom(module=module, names=aliases):
                names.update(f"{module}.{alias.name}" for alias in aliases)
    names = {name for name in names if not name.startswith("everstep.")}
    return {part for name in names for part in name.split(".") if part.startswith("test_")}


@pytest.mark.parametrize(
    "line", ["import test_a", "from tests.test_a import job", "def f(): from . import test_a as a"]
)
def test_each_form_of_importing_a_test_file_is_found(line: str) -> None:
    assert imported_test_files(ast.parse(line)) == {"test_a"}


def test_no_test_imports_a_test_file() -> None:
    importers = {
        name: imported
        for name, tree in modules("tests", "benchmarks").items()
        if (imported := imported_test_files(tree))
    }
    assert not importers, "Move what tests share into a module such as tests/megatron/support/*.py"
