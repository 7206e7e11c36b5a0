"""pretrain_plain.py, which notes each microbatch in `passes.jsonl`. It knows nothing of everstep.

Each iteration idles for as many seconds as the file `pace` says. Both files are beside the data.
"""

import json
import os
import time
import zlib
from pathlib import Path

import pretrain_plain
import torch
from megatron.core.datasets import utils
from megatron.core.num_microbatches_calculator import get_num_microbatches
from megatron.training.global_vars import get_args, get_tensorboard_writer, get_train_state


def forward_step(iterator, model):
    folder = Path(get_args().data_path[0]).parent
    batch = next(iterator)
    line = {
        "iteration": get_train_state().iteration + model.training,
        "is_training": model.training,
        "sample": zlib.crc32(batch["tokens"].cpu().numpy().tobytes()),
        "rank": torch.distributed.get_rank(),
        "ranks": torch.distributed.get_world_size(),
        "pid": os.getpid(),
        "pid_namespace": Path("/proc/self/ns/pid").stat().st_ino,
    }
    with (folder / "passes.jsonl").open("a") as file:
        file.write(json.dumps(line) + "\n")
    time.sleep(float((folder / "pace").read_text()) / get_num_microbatches())
    return pretrain_plain.forward_step(iter([batch]), model)


if __name__ == "__main__":
    # Megatron would run make for its dataset helpers, and its wheel has no Makefile.
    utils.compile_helpers = lambda: None
    pretrain_plain.main(forward_step)
    # Megatron does not flush after its last evaluations, and a daemon thread writes their points.
    if os.environ.get("FLUSH_TENSORBOARD") and (writer := get_tensorboard_writer()):
        writer.flush()
