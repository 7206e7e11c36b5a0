"""A job that trains on real text with some batches of garbage."""

import re
from pydoc_data.topics import topics

import numpy as np

from everstep.trainer.tools.data.token_file import write_index
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.gpu.stock_megatron.oracle import run_stock
from tests.megatron.support.installation import PLAIN, installed
from tests.megatron.support.jobs import EVERY_STEP, run_job

CHECKOUT = installed() if (installed() / "pretrain_gpt.py").exists() else None
SCRIPT = CHECKOUT / "pretrain_gpt.py" if CHECKOUT else PLAIN
BATCH, LENGTH, SAMPLES, SEED = 16, 16, 1000, 1234
FLAGS = f"""{SMALL} {TUNED} --num-layers 1 --micro-batch-size 8 --global-batch-size {BATCH}
--seed {SEED} --train-iters 38 --tokenizer-type NullTokenizer --vocab-size 256 --split 1,0,0
--data-path ../text --data-cache-path indexes --eval-iters 0 --eval-interval 1000"""
SAVES = "--save saved --load saved --save-interval 20"
ROLLBACK = "rerun.on_correct_result=rollback", "spike.window=16", EVERY_STEP
GARBAGE = range(31, 34)


def write_text(folder, bad_steps):
    """Index Python's language reference as ASCII, with other bytes in what `bad_steps` read."""
    text = " ".join(re.findall(r"[a-z]+", " ".join(topics.values()))).encode()
    tokens = np.frombuffer(text[: SAMPLES * LENGTH + 1], np.uint8).astype(np.uint16)
    # Megatron shuffles the samples of a single document like this.
    random = np.random.RandomState(SEED)
    order = random.permutation(SAMPLES)
    bad = order[bad_steps.start * BATCH : bad_steps.stop * BATCH]
    tokens[:-1].reshape(-1, LENGTH)[bad, 1:] = random.randint(128, 255, (len(bad), LENGTH - 1))
    tokens.tofile(folder / "text.bin")
    with (folder / "text.idx").open("wb") as file:
        write_index(file, tokens.dtype, [np.array([len(tokens)], np.int32)])


def train(folder, *flags, script=SCRIPT, **options):
    return run_job(
        folder / "job", FLAGS, SAVES, *flags, script=script, transformer_engine=True, **options
    )


def with_printed_flags(job, *flags, ranks):
    """Run stock Megatron from the start, with the flags that the job has printed last."""
    printed = re.findall(r"--iterations-to-skip(?: \d+)+", job.run.output)
    assert printed, job.run.output
    options = {"script": SCRIPT, "transformer_engine": True, "checkout": CHECKOUT}
    folder = job.folder.with_name("stock")
    return run_stock(folder, FLAGS, *flags, printed[-1], ranks=ranks, **options)


def skipped(job):
    return [tuple(entry["data"]) for entry in job.entries("rollback")]
