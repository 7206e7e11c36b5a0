"""Tries Megatron's flags, and NVIDIA's combinations of them, against torchrun.

A tiny job trains once under torchrun without any trouble, and once under everstep through one of
the `stories`. `comparison` then requires the same result. `catalog` packs the flags into jobs,
`untried` says why the others are in none, and `nvidia_cases` makes jobs of Megatron-LM's functional
tests. The launchers and the events are those of the conformance suite.
"""
