"""Nonuniform tensor parallelism on everstep's own loop, which gives ranks shards of unequal size.

Like that loop, it gets only fixes.
"""
