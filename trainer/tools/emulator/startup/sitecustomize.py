"""Python runs this file when it starts, if this directory is on PYTHONPATH."""

import os
import sys
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

PACKAGE = "everstep.trainer.tools.emulator"
FOLDER = Path(__file__).parents[1]


def load_emulator() -> None:
    """Make the package around this file importable, without importing `everstep`.

    A job under torchrun must stay free of everstep, and another may use a different version of it.
    """
    spec = spec_from_file_location(PACKAGE, FOLDER / "__init__.py")
    assert spec is not None
    package = module_from_spec(spec)
    vars(package).update(__getattr__=_submodule)
    sys.modules.setdefault(PACKAGE, package)


def _submodule(name: str) -> ModuleType:
    """Serve `from PACKAGE import name`, for which Python would import `everstep` too."""
    if not (FOLDER / f"{name}.py").exists():
        raise AttributeError(name)
    return import_module(f"{PACKAGE}.{name}")


if __name__ == "sitecustomize" and "EMULATED_GPUS" in os.environ:
    load_emulator()
    from everstep.trainer.tools.emulator.install import install

    install()
