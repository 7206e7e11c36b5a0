"""The adapter: the only code in a rank that imports Megatron or uses its private names.

It is a list of features (`features.py`). Each has a folder, whose `feature.py` declares what it
uses of Megatron. That declaration installs its hooks (`hooks.py`), and is the version check.
"""
