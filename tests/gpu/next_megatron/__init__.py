"""Plays the next release of Megatron: a copy with one seeded change, or a bug in one of our hooks.

The jobs are those of `tests.gpu.conformance`, under torchrun and under everstep.
"""
