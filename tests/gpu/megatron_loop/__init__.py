"""Whole jobs on Megatron's own loop, on emulated GPUs. `make conda-test` runs them."""
