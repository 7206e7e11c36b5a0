"""Installs the probe when Python starts, and runs the `sitecustomize` that this file hides."""

import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path


def _start() -> None:
    others = [entry for entry in sys.path if Path(entry) != Path(__file__).parent]
    try:
        if (hidden := PathFinder.find_spec("sitecustomize", others)) and hidden.loader:
            hidden.loader.exec_module(module_from_spec(hidden))
    finally:
        from everstep.trainer.tools.verify.probe.install import install

        install()


if __name__ == "sitecustomize":
    _start()
