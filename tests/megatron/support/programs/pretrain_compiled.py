"""pretrain_numbered.py with torch.compile. Each forward pass adds a line to the file `compiled`."""

import itertools
import json
import os
import time
from pathlib import Path

import torch
from megatron.core.models.gpt import GPTModel
from pretrain_numbered import add_arguments, pretrain_from_config

from tests.emulator import inductor

IS_WARM_UP = bool(os.environ.get("EVERSTEP_WARM_UP"))
PASSES = itertools.count()
STARTED_AT = time.monotonic()
EARLIER_GRAPHS = inductor.COUNTS["graphs"]


def has_awaited_come():
    has_event = os.environ.get("AWAITED_EVENT", "") in Path("run/journal.jsonl").read_text()
    return has_event and Path(os.environ.get("AWAITED_FILE", "")).exists()


def forward(*args, plain=GPTModel.forward, **kwargs):
    if next(PASSES) == 4 and not IS_WARM_UP:
        deadline = time.monotonic() + 200
        while not has_awaited_come() and time.monotonic() < deadline:
            time.sleep(0.25)
    launches = inductor.COUNTS["launches"]
    output = plain(*args, **kwargs)
    line = {
        "gpu": torch.cuda.current_device(),
        "pid": os.getpid(),
        "run": STARTED_AT,
        "graphs": inductor.COUNTS["graphs"] - EARLIER_GRAPHS,
        "launches": inductor.COUNTS["launches"] - launches,
    }
    inductor.ask_pool()
    with Path("compiled").open("a") as file:
        file.write(json.dumps(line) + "\n")
    return output


if IS_WARM_UP:
    # As on a node of its own, the spare finds nothing in the cache.
    os.environ["TORCHINDUCTOR_CACHE_DIR"] += "/spare"
if EARLIER_GRAPHS:
    # Megatron replaces the pool after its own warm-up, which would hide a broken one.
    inductor.ask_pool()
GPTModel.forward = forward
pretrain_from_config(
    extra_args_provider=add_arguments, args_defaults={"tokenizer_type": "NullTokenizer"}
)
