"""Fits the features together for the installed Megatron-LM or Megatron Bridge.

`features` lists them in the order of their hooks, and checks that Megatron has their names.
`derivation` derives a job's settings from its flags, and `own_bugs` finds the feature to blame for
an error.
"""
