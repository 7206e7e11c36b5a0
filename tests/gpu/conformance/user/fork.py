"""A fork that keeps an average in files of its own. A seed chooses where, when and how.

Its edits replace the code of Megatron's functions, so everstep has no wrapper to see.
"""

import ctypes
import inspect
import json
import subprocess
import sys
import zlib
from pathlib import Path
from random import Random

import probe
import torch
from megatron.training import checkpointing, get_args, training


def with_python(path, text):
    path.write_text(text)


def with_native_code(path, text):
    libc = ctypes.CDLL(None)
    file = libc.creat(bytes(path), 0o644)
    libc.write(file, text.encode(), len(text))
    libc.close(file)


def with_a_child(path, text):
    subprocess.run(["sh", "-c", 'printf %s "$1" > "$0"', path, text], check=True)


IN_LOOP = "iteration % args.save_interval or average.save(iteration)"
EDITS = (
    ("save_checkpoint", "    maybe_save_dataloader_state(", "    average.save(iteration); {}"),
    ("train", "        should_exit = checkpoint_and_decide_exit(", f"        {IN_LOOP}; {{}}"),
    ("train", "            break\n\n    # Early", f"            break\n        {IN_LOOP}\n    #"),
)
"""Within the save, before it, or at the very end of the loop's body."""


class Average:
    def __init__(self, seed):
        random = Random(seed)
        self.write = (with_python, with_native_code, with_a_child)[seed % 3]
        self.edit = EDITS[seed // 3 % 3]
        self.ranks = random.choice((slice(1), slice(-1, None), slice(None)))
        words = random.sample(("ema", "state", "sampler", "extra", "v2", ".side", "latest"), 4)
        parts = words[: random.randint(1, 4)]
        number = random.choice(("iter_{iteration:07}", "step{iteration}", ""))
        parts.insert(random.randrange(len(parts)), number)
        suffix = random.choice((".pt", ".json", ".yaml", ".txt", ""))
        self.name = f"{Path('saved', *parts)}_{{rank}}{suffix}"
        self.state = {"iteration": 0, "sum": 0}

    def path(self, iteration):
        """Return this rank's file, or None if it has no such state."""
        if probe.rank() in range(get_args().world_size)[self.ranks]:
            return Path(self.name.format(iteration=iteration, rank=probe.rank()))
        return None

    def update(self, iteration, model):
        if self.path(iteration):
            weights = next(model.parameters()).detach().to("cpu", torch.float32).numpy()
            self.state = {"iteration": iteration, "sum": zlib.crc32(weights, self.state["sum"])}
            probe.append("own-state", [iteration, probe.rank(), self.state["sum"]])

    def save(self, iteration):
        if path := self.path(iteration):
            path.parent.mkdir(parents=True, exist_ok=True)
            probe.append("own-files", str(path))
            self.write(path, json.dumps(self.state))
        # Otherwise chance would decide whether another rank's failure comes first.
        torch.distributed.barrier()

    def load(self, iteration):
        path = self.path(iteration)
        if path and path.exists():
            self.state = json.loads(path.read_text())


def use():
    """Take --fork SEED from the command line, and edit Megatron."""
    index = sys.argv.index("--fork")
    average = Average(int(sys.argv[index + 1]))
    del sys.argv[index : index + 2]
    checkpointing.average = training.average = average
    probe.before_forward.append(average.update)
    _edit(*average.edit)
    _edit("load_checkpoint", "\n    return iteration, num_", "\n    average.load(iteration); {}")


def _edit(name, old, new):
    function = inspect.unwrap(getattr(training, name))
    code = function.__code__
    source = inspect.getsource(function)
    assert source.count(old) == 1
    edited = "\n" * (code.co_firstlineno - 1) + source.replace(old, new.format(old.strip()))
    compiled = compile(edited, code.co_filename, "exec").co_consts
    function.__code__ = next(it for it in compiled if getattr(it, "co_name", "") == name)
