"""Job configurations, as reading a script would give them."""

from everstep.trainer.config.file import merged
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.flags import Flags, config_of_flags

DERIVED = {
    "script": {"world_size": 8},
    "parallel": {"tensor": 2, "pipeline": 1, "replicas": 4},
    "megatron": {},
    "train": {
        "steps": 100,
        "global_batch_size": 8,
        "micro_batch_size": 1,
        "seq_length": 8,
        "dtype": "bfloat16",
    },
    "checkpoint": {"location": "/save", "every_steps": 10},
}


def config_of(changes):
    return config_of_flags(Script("/train.py", (), 8), Flags(merged(DERIVED, changes), [], (), ()))


def loads(**flags):
    return {"megatron": {"load": flags}}


def saves(folder):
    return {"checkpoint": {"location": folder}} | loads(folder=folder)
