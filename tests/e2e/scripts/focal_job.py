"""The flags of a small job of pretrain_focal.py."""

from pathlib import Path

SCRIPT = Path(__file__).with_name("pretrain_focal.py")
BASE = """--num-layers 4 --hidden-size 32 --num-attention-heads 8 --seq-length 12 --vocab-size 62
--max-position-embeddings 12 --make-vocab-size-divisible-by 16 --micro-batch-size 1 --lr 0.01
--hidden-dropout 0 --attention-dropout 0 --eval-interval 5 --eval-iters 1"""
STEPS = "--train-iters 6 --global-batch-size 8"
