"""Stock Megatron-LM on emulated GPUs, as the reference for everstep. See oracle.py."""
