"""The only code of Megatron's loop that imports Megatron or knows its private names.

Each file lists those that it touches in `PRIVATE`, as ``module:name`` or ``module:Class.name``.
`names.py` checks the installed version against these lists before a job starts.
"""
