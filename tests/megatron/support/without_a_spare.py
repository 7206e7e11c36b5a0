"""The flags of a job that loses a GPU for good."""

from tests.gpu.stock_megatron.jobs import SMALL

# Dropout is on. Adam would amplify the rounding of tiny gradients.
FLAGS = f"""{SMALL} --adam-eps 1e-3 --train-iters 11
--global-batch-size 18 --eval-interval 5"""
