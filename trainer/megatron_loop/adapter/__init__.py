"""The adapter: the only code of Megatron's loop that imports Megatron or uses its private names.

Each module lists the private names that it uses in `PRIVATE`, as ``module:name`` or
``module:Class.name``. Before a job starts, `names.py` checks that the installed version has them.
"""
