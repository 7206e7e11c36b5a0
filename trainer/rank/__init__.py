"""The life of a rank: `rank` lasts as long as its process, `generation` as long as a plan.

`steps` connects the features to the steps of Megatron's loop, and `committer` casts their votes.
"""
