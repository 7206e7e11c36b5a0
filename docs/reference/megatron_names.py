"""The page that translates Megatron-LM's and torchtitan's names, from the tables in the code."""

from docs.reference.text import blocks, prose, table
from everstep.trainer.config.aliases import ALIASES
from everstep.trainer.config.other_names import OTHER_NAMES
from everstep.trainer.own_loop.script.arguments import TABLE

SETTINGS = """
# Megatron-LM and torchtitan names

This page translates their flags and settings for [the frozen loop](own-loop/index.md).

## Names in a job file

Most [settings](own-loop/settings.md) have Megatron-LM's name, with underscores, inside a section:
`--global-batch-size` is `train.global_batch_size`. The table lists the settings whose names differ.
"""
VALUES = """
Some values have a different meaning in everstep:

- Steps count from 0. The checkpoint of step 99 contains 100 updates, like Megatron's iteration 100.
- The number of gradient accumulation steps follows from the batch sizes and `parallel.replicas`.
- `train.valid_samples` counts samples, not batches.
- `train.min_learning_rate` is a learning rate and `train.lr_wsd_decay_steps` is a number of steps.
  Their counterparts in torchtitan are fractions.
- `train.tensorboard` and `train.wandb` are true or false. The logs go to the run directory.
- `train.use_distributed_optimizer` is ZeRO-1. everstep's loop has no FSDP.
- `parallel.replicas` includes the context-parallel ranks, and `parallel.expert` includes the
  tensor-parallel ranks of the experts. See
  [Parallelism, memory and precision](own-loop/parallelism.md).
"""
ALIASED = """
## Aliases

A job file, `--set` and `everstep.train` accept these aliases, on both loops. Error messages and the
files of a run use the name in the first column.
"""
FLAGS = """
## Flags of a Megatron-LM script

The table says how `everstep megatron --loop everstep` treats each flag, by its name in Megatron's
`args`. The first row that matches a name applies. Flags that the script defines itself are
accepted, and any other flag without a row is rejected.
"""


def page() -> str:
    """Return the Markdown of megatron-names.md."""
    names = (
        (f"`{ours}`", ", ".join(f"`{name}`" for name in others))
        for ours, others in OTHER_NAMES.items()
    )
    flags = ((f"`{patterns}`", fate, prose(reason)) for fate, patterns, reason in TABLE)
    return blocks(
        SETTINGS,
        table(["everstep", "Megatron-LM or torchtitan"], names),
        VALUES,
        ALIASED,
        table(
            ["Setting", "Alias"], ((f"`{name}`", f"`{alias}`") for name, alias in ALIASES.items())
        ),
        FLAGS,
        table(["Flags", "Treatment", "Explanation"], flags),
    )
