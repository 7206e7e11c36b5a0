"""The page of differences from torchrun, from those that the conformance suite allows."""

from docs.reference.text import blocks
from tests.gpu.conformance.intended import INTENDED

INTRODUCTION = """
# Differences from torchrun

A [conformance suite](../tests/README.md#the-conformance-suite) takes the same jobs through
failures, stops and edits under both launchers. It allows only these differences, so please report
any other.
"""


def page() -> str:
    """Return the Markdown of differences.md."""
    items = (f"- {' '.join(str(each.__doc__).split())}" for each in INTENDED)
    return blocks(INTRODUCTION, "\n".join(items))
