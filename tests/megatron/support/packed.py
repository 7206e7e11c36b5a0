"""A small fine-tuning job with packed sequences."""

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support import PROGRAMS

OPTIONS = {"script": PROGRAMS / "pretrain_packed.py", "transformer_engine": True}
PACKED = f"""{SMALL} --train-iters 5 --mock-data --null-tokenizer-pad-id 0
--no-create-attention-mask-in-dataloader"""
SFT = f"{PACKED} --sft"
