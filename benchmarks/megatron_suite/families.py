"""Additional shrinking rules for the cases of scripts other than pretrain_gpt.py."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from benchmarks.megatron_suite.cases import Flags

SENTENCES: Final = "-sentences"
"""The suffix of a corpus whose documents have several sentences, made of the tokens `WORDS`."""
WORDS: Final = range(6, 100)
WORD_PIECES: Final = """

# Added for the cases of BERT and T5, whose own tokenizers are downloaded.
for _number, _name in enumerate(("cls_id", "sep_id", "mask_id", "bos_id", "eos_id"), 1):
    setattr(NullTokenizer, _name, _number)
NullTokenizer.additional_special_tokens_ids = list(range(100, 110))
NullTokenizer.inv_vocab = property(lambda self: {n: str(n) for n in range(self.vocab_size)})
"""
"""Source code that adds the special tokens of a WordPiece vocabulary to Megatron's NullTokenizer.
"""


def _with_word_pieces(flags: Flags) -> None:
    flags["--data-path"] = [flags["--data-path"][0] + SENTENCES]
    flags["--null-tokenizer-pad-id"] = ["0"]


def _bert(flags: Flags) -> None:
    """Adjust a BERT case. Its output layer always uses the local layer norm, torch's without
    Apex."""
    _with_word_pieces(flags)
    flags["--no-persist-layer-norm"] = []
    flags.pop("--use-checkpoint-args", None)
    if flags.get("--spec") == ["local"]:
        flags["--no-masked-softmax-fusion"] = []


def _t5(flags: Flags) -> None:
    _with_word_pieces(flags)
    flags.pop("--vocab-extra-ids", None)
    flags["--encoder-num-layers"] = flags["--decoder-num-layers"] = flags.pop("--num-layers")
    flags["--encoder-seq-length"] = flags.pop("--seq-length")
    flags["--decoder-seq-length"] = [str(int(flags["--encoder-seq-length"][0]) // 2)]


def _llava(flags: Flags) -> None:
    """Adjust a LLaVA case to images of four patches. The script accepts only mock data."""
    del flags["--data-path"]
    flags |= {"--mock-data": [], "--img-h": ["28"], "--img-w": ["28"]}
    if "--dataloader-seq-length" in flags:
        flags["--dataloader-seq-length"] = flags["--seq-length"]


def _hybrid(flags: Flags) -> None:
    """Adjust a hybrid case to two pipeline ranks at most, and one layer of each kind per stage."""
    layers, *predicting = flags["--hybrid-layer-pattern"][0].split("/")
    stages, ranks = layers.split("|"), int(flags.get("--pipeline-model-parallel-size", ["1"])[0])
    count = len(stages) // ranks * min(ranks, 2)
    kept = "|".join("".join(dict.fromkeys(stage)) for stage in stages[:count])
    flags["--hybrid-layer-pattern"] = ["/".join([kept, *predicting])]
    flags |= {"--mamba-state-dim": ["8"], "--mamba-head-dim": ["8"], "--mamba-num-groups": ["2"]}
    for flag in "--num-layers", "--mamba-num-heads", "--lr-warmup-iters":
        flags.pop(flag, None)


RULES: Final[dict[str, Callable[[Flags], None]]] = {
    "examples/bert/pretrain_bert.py": _bert,
    "examples/t5/pretrain_t5.py": _t5,
    "pretrain_vlm.py": _llava,
    "pretrain_hybrid.py": _hybrid,
}
"""For each script, the function that adjusts the flags of a shrunk case."""
IMPOSSIBLE: Final = {
    "examples/mimo/train.py": "needs LLaVA's weights, tokenizer and data",
    "megatron/elastification/pretrain_hybrid_flex.py": "needs ModelOpt and a teacher's checkpoint",
}
