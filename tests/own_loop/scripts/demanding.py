"""A script that does what users' scripts do, and fails in the ways that its arguments name.

    everstep script demanding.py FOLDER [QUIRK ...]

Its data set seeks in one file for training and validation, crops at random, and masks prompts.
"""

import logging
import os
import random
import resource
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from megatron.core.transformer import TransformerConfig

import everstep

FOLDER, QUIRKS = Path(sys.argv[1]), sys.argv[2:]
VOCABULARY, RECORD, PROMPT = 50, 24, 4
BAD = 21
"""This sample is in step 5, and there in the share of the first of two replicas."""
logging.basicConfig(format="logged: %(message)s")


def has(quirk, now):
    """Whether the quirk fires now; that is noted in a file of its name."""
    if quirk in QUIRKS and now:
        with (FOLDER / quirk).open("a") as file:
            print(os.getpid(), file=file)
        return True
    return False


def firings(quirk):
    """The processes in which it did, in order."""
    return [int(each) for each in (FOLDER / quirk).read_text().split()]


def await_journal(text):
    from tests.support.launcher import wait_for

    journal = FOLDER / "run/journal.jsonl"
    wait_for(journal, lambda: text in journal.read_text(), os.getppid())


class Records:
    def __init__(self, file, first, count):
        self.file, self.first, self.count = file, first, count
        self.thread, self.own = threading.get_ident(), random.Random()

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        assert threading.get_ident() == self.thread or "signal-handler" in QUIRKS, "as in sqlite3"
        number = self.first + index
        if has("sample-raises", number == BAD) or has("validation-raises", number == 35):
            raise ValueError(f"record {number} cannot be parsed: " + "\udc80" * 5000)
        if has("hiccup", number == 9 and not (FOLDER / "hiccup").exists()):
            raise RuntimeError("the object store timed out")
        if has("stale-file", number == BAD) and firings("stale-file")[0] == os.getpid():
            raise OSError("Stale file handle")
        if has("slow-shard", number == 13):
            await_journal("waiting_for_data")
        if has("stuck-shard", number == BAD):
            threading.Event().wait()
        if "seeded-loss" in QUIRKS:
            print("read", number, file=sys.stderr, flush=True)
        self.file.seek(RECORD * number)
        record = torch.tensor(list(self.file.read(RECORD)))
        first = random.randrange(3) + np.random.randint(3) + int(torch.randint(3, ()))
        tokens = record[first : first + 16]
        if has("own-generator", number == BAD):
            tokens = torch.tensor(self.own.choices(range(VOCABULARY), k=16))
        labels = tokens[1:].clone()
        labels[:PROMPT] = -100
        if has("bad-label", number == BAD):
            labels[7] = -1
        return {"tokens": tokens[:-1], "labels": labels, "number": number}


def records(first, count, files=[]):  # noqa: B006 (training and validation share the file)
    if "signal-handler" in QUIRKS:
        signal.signal(signal.SIGALRM, print)
    files[:] = files or [(FOLDER / "records.bin").open("rb")]
    return Records(files[0], first, count)


def model():
    return TransformerConfig(
        num_layers=2, hidden_size=32, num_attention_heads=4, hidden_dropout=0, attention_dropout=0
    )


def loss(model, batch):
    tokens, labels = batch["tokens"], batch["labels"]
    if has("loss-raises-early", BAD in batch["number"]):
        raise KeyError("position_ids")
    if has("sample-aborts", BAD in batch["number"]) or has("all-abort", model.step == 5):
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        os.abort()
    if "torch-loss" in QUIRKS:
        losses = torch.nn.functional.cross_entropy(model(tokens).mT, labels, reduction="none")
    else:
        losses = model(tokens, labels=labels)
    if has("loss-raises", BAD in batch["number"]):
        raise ZeroDivisionError("no token counts")
    if "seeded-loss" in QUIRKS:
        with torch.random.fork_rng():
            torch.manual_seed(model.step)
            losses = losses * torch.rand(())
    return losses.sum(), (labels != -100).sum()


def on_step(step_metrics):
    step = step_metrics["step"]
    print(f"printed in step {step}")
    logging.warning("step %d", step)
    if has("slow-callback", step == 4):
        await_journal("running the callback of step 4")
    while has("stuck-callback", step == 4):
        with suppress(Exception):
            threading.Event().wait()
    if has("callback-raises", step >= 4) or (
        has("callback-hiccup", step == 1) and len(firings("callback-hiccup")) == 1
    ):
        raise ConnectionError("the tracker does not answer")


everstep.train(
    model=model,
    data=lambda: records(0, 32),
    valid=lambda: records(32, 16),
    loss=loss,
    on_step=on_step,
    config={
        "parallel": {"tensor": 1, "replicas": 2},
        "model": {"vocab_size": VOCABULARY, "check": False},
        "train": {
            "steps": 9,
            "global_batch_size": 4,
            "micro_batch_size": 2,
            "seq_length": 15,
            "dtype": "float64",
            "valid_every": 3,
            "valid_samples": 4,
        },
    },
)
