"""pretrain_focal.py with a random generator of its own, which scales the logits.

Its draw number SPIKE after each start of the script, if any, gives a huge spike.
"""

import itertools
import os
import random
import runpy
from pathlib import Path

from megatron.core.models.gpt import GPTModel

noise = random.Random(1)
draws = itertools.count(1)


def forward(*args, plain=GPTModel.forward, **kwargs):
    factor = 1e5 if str(next(draws)) == os.environ.get("SPIKE") else noise.uniform(0.8, 1.2)
    return plain(*args, **kwargs) * factor


GPTModel.forward = forward
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
