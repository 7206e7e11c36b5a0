"""Takes two functions away from Python when it is imported, as conda-forge's builds lack them."""

import os

for name in ("memfd_create", "pidfd_open"):
    if hasattr(os, name):
        delattr(os, name)
