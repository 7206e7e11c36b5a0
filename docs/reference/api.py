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
