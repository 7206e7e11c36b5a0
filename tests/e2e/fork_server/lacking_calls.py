"""Importing this module removes two functions that conda-forge's builds of Python lack."""

import os

for name in ("memfd_create", "pidfd_open"):
    if hasattr(os, name):
        delattr(os, name)
