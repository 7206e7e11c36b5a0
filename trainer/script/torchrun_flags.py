"""The flags with which a script skips the same iterations under torchrun as under everstep."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

from everstep.elastic.config.command_line import last_values
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.run import RunConfig


def skip_flags(config: RunConfig, left_out: Iterable[Range]) -> list[str]:
    """Return the arguments to append to the script's, so that it skips the steps `left_out`."""
    megatron = config.megatron
    name = "train.iterations_to_skip" if megatron.bridge else "--iterations-to-skip"
    # The appended flag replaces the script's own.
    own = re.findall(r"\d+", " ".join(last_values(config.script.arguments, name)))
    steps = (step for part in left_out for step in range(part.start, part.stop))
    skipped = {*map(int, own), *(step + megatron.skips_count_from for step in steps)}
    numbers = [str(number) for number in sorted(skipped)]
    return [f"{name}=[{','.join(numbers)}]"] if megatron.bridge else [name, *numbers]


def how_to_skip(config: RunConfig, left_out: Iterable[Range]) -> str:
    """Return a line for the user that ends with `skip_flags`."""
    return f"To skip the same data under torchrun, add: {shlex.join(skip_flags(config, left_out))}"
