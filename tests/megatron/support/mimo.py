"""A small MIMO job that captions images."""

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support import PROGRAMS

OPTIONS = {
    "script": PROGRAMS / "pretrain_captions.py",
    "transformer_engine": True,
}
FLAGS = f"""{SMALL} --calculate-per-token-loss --use-distributed-optimizer
--untie-embeddings-and-output-weights"""
