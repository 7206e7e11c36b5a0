"""The page of the public functions, from their signatures and docstrings."""

import inspect

import everstep
from docs.reference.text import blocks, prose


def page() -> str:
    """The Markdown of api.md."""
    signature = str(inspect.signature(everstep.register_state)).replace("'", "")
    return blocks(
        "# Python API",
        "A script needs to import everstep only for [its own state](forks.md#your-own-state).",
        "## `everstep.register_state`",
        f"```python\neverstep.register_state{signature}\n```",
        prose(inspect.getdoc(everstep.register_state) or ""),
    )


def frozen_part() -> str:
    """The section on `everstep.train`."""
    signature = inspect.signature(everstep.train)
    lines = ["everstep.train(", "    *,"]
    for each in signature.parameters.values():
        default = "" if each.default is each.empty else f" = {each.default!r}"
        lines.append(f"    {each.name}: {each.annotation}{default},")
    lines.append(f") -> {signature.return_annotation}")
    return blocks(
        "## `everstep.train`",
        "\n".join(["```python", *lines, "```"]),
        prose(inspect.getdoc(everstep.train) or ""),
    )
