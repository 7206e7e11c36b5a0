"""The marathon's job, which is the same on every cluster and under every launcher."""

import shutil
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np

from everstep.trainer.tools.data.token_file import write_index
from tests.emulator import ROOT
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.gpu.stock_megatron.oracle import connections, words

NODES = 3
"""Each has one GPU, which is one data-parallel replica."""
START = 500_000
END = START + 600
BATCH = 6
SAVE_INTERVAL = 25
SOURCES = (
    Path(__file__).with_name("pretrain_recorded.py"),
    ROOT / "tests/gpu/stock_megatron/pretrain_plain.py",
)
# Stock Megatron can divide the batch among any number of the nodes. Dropout masks would differ
# after a checkpoint of another size, and their noise would hide a damaged state.
FLAGS = f"""{SMALL} {LOCAL_LAYERS} --num-layers 1 --hidden-dropout 0 --attention-dropout 0
--bf16 --use-distributed-optimizer --micro-batch-size 1 --global-batch-size {BATCH}
--tokenizer-type NullTokenizer --vocab-size 256 --split 8,1,1
--train-iters {END} --lr 0.001 --lr-decay-iters 2000 --eval-interval 40
--save-interval {SAVE_INTERVAL} --save-retain-interval {2 * SAVE_INTERVAL}"""


def node_variables():
    """Stock Megatron needs Transformer Engine's Adam to resume a distributed optimizer."""
    return variables(1, transformer_engine=True) | connections()


@dataclass(frozen=True)
class Job:
    """The user's files, in a `folder` that all nodes see."""

    folder: Path

    @property
    def script(self):
        return self.folder / "code" / SOURCES[0].name

    @property
    def checkpoints(self):
        return self.folder / "checkpoints"

    @property
    def tensorboard(self):
        return self.folder / "tensorboard"

    @property
    def passes(self):
        return self.folder / "passes.jsonl"

    @property
    def flags(self):
        return words(
            FLAGS,
            f"--data-path {self.folder}/text --data-cache-path {self.folder}/indexes",
            f"--save {self.checkpoints} --load {self.checkpoints}",
            f"--tensorboard-dir {self.tensorboard}",
        )

    def write(self):
        """Write the script, and index the text of Python's language reference as bytes."""
        self.script.parent.mkdir(parents=True)
        for source in SOURCES:
            shutil.copy(source, self.script.parent)
        documents = [text.encode() for text in topics.values()]
        tokens = np.frombuffer(b"".join(documents), np.uint8).astype(np.uint16)
        tokens.tofile(self.folder / "text.bin")
        with (self.folder / "text.idx").open("wb") as file:
            write_index(file, tokens.dtype, [np.array([*map(len, documents)], np.int32)])
        self.set_pace(0)

    def set_pace(self, seconds):
        partial = self.folder / "pace.partial"
        partial.write_text(str(seconds))
        partial.rename(self.folder / "pace")
