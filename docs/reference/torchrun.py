"""The page of differences from torchrun, from the list that the conformance suite allows."""

from docs.reference.text import blocks
from tests.gpu.conformance.intended import INTENDED

INTRODUCTION = """
# Differences from torchrun

On Megatron's loop, your script and its flags mean what they mean under torchrun. A
[conformance suite](development.md#the-conformance-suite) takes the same jobs through failures,
stops and edits under both launchers. It compares their exit codes, samples, weights, logged losses,
checkpoints and other files, and which of the script's handlers ran. Only these differences are
intended, so please report any other.
"""
REST = """
That holds for as long as the job has all of its GPUs. Where torchrun would wait for a missing one,
everstep [continues with fewer](fault-tolerance.md#continuing-with-fewer-replicas), on the same
samples but with other rounding and dropout masks.
[Replacing torchrun](multi-node.md#replacing-torchrun) covers the launcher's own options.
"""


def page() -> str:
    """The page's Markdown."""
    items = (f"- {' '.join(str(each.__doc__).split())}" for each in INTENDED)
    return blocks(INTRODUCTION, "\n".join(items), REST)
