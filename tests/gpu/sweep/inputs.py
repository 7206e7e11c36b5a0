"""The files that the jobs' flags name."""

import json
import shutil

import numpy

from everstep.trainer.tools.data.token_file import HEADER, MAGIC, VERSION
from tests.gpu.conformance.launchers import SOURCES
from tests.gpu.sweep.jobs import USER
from tests.megatron.support.documents import write_datasets

MAIN = '\nif __name__ == "__main__":'
WATCHED = "\nimport watching\n\nforward_step = watching.watched(forward_step)\n"
LETTERS = [chr(it) for it in range(48, 108)]
BLOCKS = [
    {
        "attention": {"no_op": False, "replace_with_linear": False, "n_heads_in_group": 2},
        "ffn": {"no_op": False, "replace_with_linear": False, "ffn_mult": width},
    }
    for width in (1, 16)
]
LENGTHS = {"min_seq_len": 4, "max_seq_len": 14, "mean_seq_len": 8, "lognormal_sigma": 1.1}
DOCUMENTS = {
    "splits.json": {"train": ["1", "web", "2", "code"], "valid": ["code"], "test": ["web"]},
    "sequences.json": {"web": [22, 23], "code": [22, 23]},
    "lengths.json": {"mode": "distribution", "type": "lognormal", **LENGTHS},
    "blocks.json": {
        "block_configs": BLOCKS,
        "hidden_act": "silu",
        "hidden_size": 32,
        "num_attention_heads": 4,
        "num_hidden_layers": 2,
        "rope_scaling": {"factor": 8},
        "rope_theta": 10000,
        "tie_word_embeddings": False,
    },
    "nccl.yaml": {"dp": {"max_ctas": 8}},
    "vocab.json": {it: number for number, it in enumerate([*LETTERS, "01", "<|endoftext|>"])},
}
TEXTS = {
    "blend.txt": "1 web 2 code",
    "merges.txt": "#version: 0.2\n0 1\n",
    "vocab.txt": "\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *LETTERS]),
}


def write_inputs(job, folder):
    """Make the user's folder, in which train.py is the job's script with the probe."""
    folder.mkdir(parents=True)
    for source in *SOURCES, USER / "watching.py":
        shutil.copy(source, folder)
    (folder / "train.py").write_text(job.script.read_text().replace(MAIN, WATCHED + MAIN))
    write_datasets(folder)
    _write_sentences(folder)
    for name, text in (TEXTS | {it: json.dumps(each) for it, each in DOCUMENTS.items()}).items():
        (folder / name).write_text(text)


def _write_sentences(folder, documents=30, sentences=4, tokens=6):
    """BERT and T5 need several sentences in each document."""
    count, uint16 = documents * sentences, 8
    text = numpy.random.default_rng(0).integers(5, 60, count * tokens, "u2")
    text.tofile(folder / "sentences.bin")
    lengths = numpy.full(count, tokens, "i4")
    starts = numpy.arange(count, dtype="i8") * tokens * text.itemsize
    firsts = numpy.arange(documents + 1, dtype="i8") * sentences
    header = HEADER.pack(MAGIC, VERSION, uint16, count, documents + 1)
    (folder / "sentences.idx").write_bytes(b"".join([header, lengths, starts, firsts]))
