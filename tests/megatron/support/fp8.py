"""The flags of small jobs with each FP8 recipe."""

from tests.gpu.stock_megatron.jobs import SMALL, TUNED

FP8 = f"""{SMALL} {TUNED} --global-batch-size 4 --micro-batch-size 1 --num-layers 1 --train-iters 5
--eval-interval 2 --fp8-format hybrid"""
DELAYED = f"{FP8} --fp8-recipe delayed --fp8-amax-history-len 16 --fp8-amax-compute-algo max"
CURRENT = f"{FP8} --fp8-recipe tensorwise"
BLOCKWISE = f"{FP8} --fp8-recipe blockwise --ffn-hidden-size 256"
MXFP8 = f"{FP8} --fp8-recipe mxfp8 --seq-length 32 --max-position-embeddings 32"
GATHER = "--fp8-param-gather"
