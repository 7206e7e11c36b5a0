"""Emulated GPUs: a CPU build of torch gets a real device type `cuda`.

This package imports nothing else of everstep, so that it can also run stock Megatron and other
versions of everstep. `everstep emulate` runs any command on it. In the repository,
tests/emulator/README.md describes it.
"""
