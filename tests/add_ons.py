"""Finds the packages that versions.mk keeps out of the environment."""

import sys
from pathlib import Path


def add_on(name):
    """The directory into which `make ENVIRONMENT/packages/NAME` installs, for this interpreter."""
    return Path(sys.prefix, "packages", name)


def how_to_install(name):
    return f"Run `make {Path(sys.prefix).name}/packages/{name}`."
