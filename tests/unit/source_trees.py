"""The syntax trees of the project's modules."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("trainer", "elastic", "ntp", "health")


@cache
def _parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


def modules(*folders: str) -> dict[str, ast.Module]:
    """Syntax trees by the names under which the modules are imported."""
    found = {}
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            parts = path.relative_to(ROOT).with_suffix("").parts
            name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
            if folder in PACKAGES:
                name = f"everstep.{name}"
            found[name] = _parse(path)
    return found


PRODUCT = modules(*PACKAGES)
