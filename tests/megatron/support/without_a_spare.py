"""The flags of a job that loses a GPU for good."""

from tests.gpu.stock_megatron.jobs import SMALL

# Dropout masks depend on the layout, and Adam would amplify the rounding of tiny gradients.
FLAGS = f"""{SMALL} --hidden-dropout 0 --attention-dropout 0 --adam-eps 1e-3 --train-iters 11
--global-batch-size 18 --eval-interval 5"""
