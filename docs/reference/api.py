"""The page of the public functions, from their signatures and docstrings."""

import inspect

import everstep
from docs.reference.text import blocks, prose

INTRODUCTION = """
# Python API

`everstep.register_state` protects a script's own state on Megatron's loop.
`everstep.train` trains your own model, data set and loss on [everstep's loop](own-loop/index.md).
[Your own data set, loss and callbacks](own-loop/user-code.md) is the guide, and
[examples/custom_training](../examples/custom_training/) is a complete script.
"""


def page() -> str:
    """The Markdown of api.md."""
    signature = inspect.signature(everstep.train)
    lines = ["everstep.train(", "    *,"]
    for each in signature.parameters.values():
        default = "" if each.default is each.empty else f" = {each.default!r}"
        lines.append(f"    {each.name}: {each.annotation}{default},")
    lines.append(f") -> {signature.return_annotation}")
    registration = str(inspect.signature(everstep.register_state)).replace("'", "")
    return blocks(
        INTRODUCTION,
        "## `everstep.register_state`",
        f"```python\neverstep.register_state{registration}\n```",
        prose(inspect.getdoc(everstep.register_state) or ""),
        "## `everstep.train`",
        "\n".join(["```python", *lines, "```"]),
        prose(inspect.getdoc(everstep.train) or ""),
    )
