"""Plays the next release of Megatron: a copy with one seeded change, or a bug in one of our hooks.

The jobs are those of `tests.gpu.conformance`, under torchrun and under everstep.

A change affects a declared name, a signature or a return value throughout. The job must finish with
torchrun's samples and losses. At most four of the 40 may halt instead, with all that they have
committed. The job has two ranks at TP1, so it reaches no guest.

`test_refactorings` plants the kinds of change that Megatron has really made, and is stricter.
"""
