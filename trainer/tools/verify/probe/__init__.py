"""The code that `everstep verify` adds to every Python process of its jobs.

It is the same under torchrun and under everstep, and uses none of everstep's hooks or snapshots,
because it is their witness. It imports neither torch nor Megatron before the script does.
"""
