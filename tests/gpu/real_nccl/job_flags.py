"""The flags of the small job that runs on stub GPUs."""

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED

FLAGS = f"{SMALL} {TUNED} {LOCAL_LAYERS} --eval-iters 0 --position-embedding-type rope"
