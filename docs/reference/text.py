"""Turns docstrings and help texts into Markdown."""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

DOCS: Final = Path(__file__).parents[1]


def blocks(*parts: str) -> str:
    """The parts that are not empty, separated by blank lines."""
    return "\n\n".join(part.strip("\n") for part in parts if part)


def prose(text: str) -> str:
    """A docstring as Markdown: code spans stay, markup is escaped, and named pages become links."""
    paragraphs = (" ".join(each.split()) for each in text.replace("``", "`").split("\n\n"))
    return re.sub(r"`[^`]*`|docs/([\w/-]+\.md)(#[\w-]+)?|[*<\[]", _as_markdown, blocks(*paragraphs))


def _as_markdown(found: re.Match[str]) -> str:
    if page := found[1]:
        return f"[{page}]({page}{found[2] or ''})" if (DOCS / page).exists() else found[0]
    return {"*": r"\*", "<": "&lt;", "[": r"\["}.get(found[0], found[0])


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table whose cells are Markdown."""

    def line(cells: Sequence[str]) -> str:
        escaped = (" ".join(cell.split()).replace("|", r"\|") for cell in cells)
        return f"| {' | '.join(escaped)} |"

    return "\n".join(map(line, [header, ["---"] * len(header), *rows]))


def attribute_docstrings(owner: type) -> dict[str, str]:
    """The docstrings below the attributes of a class, by the attribute's name."""
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(owner))).body
    assert isinstance(definition, ast.ClassDef)
    found = {}
    for statements in pairwise(definition.body):
        match statements:
            case (
                ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)),
                ast.Expr(ast.Constant(str(text))),
            ):
                found[name] = inspect.cleandoc(text)
    return found
