"""Runs a Megatron script under the control plane, from the command line to the hooks in a rank.

`cli` has the commands, `launch` starts a job, and each GPU gets a `worker`, whose child is a
`rank`. What a rank does beyond stock Megatron is filed under `features`. The `tools` are no part
of a running job. Each folder imports only those below it in pyproject.toml's order, and calls
upwards through a `Protocol`.
"""
