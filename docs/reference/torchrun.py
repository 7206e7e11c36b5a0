"""The list of differences in torchrun.md, from those that the conformance suite allows."""

from tests.gpu.conformance.intended import INTENDED


def part() -> str:
    """The list's Markdown."""
    return "\n".join(f"- {' '.join(str(each.__doc__).split())}" for each in INTENDED)
