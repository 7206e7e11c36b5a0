"""Tells which of Megatron's flags a script was given. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


def given_flags(args: dict[str, Any], reasons: dict[str, str]) -> Iterator[str]:
    """Yield "--flag reason" for each argument in `reasons` that is set in `args`."""
    return (f"--{name.replace('_', '-')} {why}" for name, why in reasons.items() if args.get(name))
