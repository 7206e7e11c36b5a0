"""Whole jobs on Megatron's own loop, on emulated GPUs."""
