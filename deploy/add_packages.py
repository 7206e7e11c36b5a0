"""Installs everstep into this Python without replacing any package. Dockerfile.cuda runs it.

Run it in everstep's checkout. It needs only the standard library and pip, to which it passes its
arguments, such as --dry-run.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

EXTRAS = ("etcd", "kubernetes", "metrics", "notify", "nvidia")


def installed() -> dict[str, str]:
    """Return the version of each package, from the copy that is first on Python's path."""
    versions: dict[str, str] = {}
    for package in metadata.distributions():
        if package.name:
            versions.setdefault(_name(package.name), package.version)
    return versions


def requirements() -> list[str]:
    """Return what everstep and its extras need, apart from torch and Megatron.

    pip would also resolve the requirements of those two, which a vendor's image may not satisfy.
    """
    import tomllib

    project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = (line for extra in EXTRAS for line in project["optional-dependencies"][extra])
    lines = (*project["dependencies"], *extras)
    return [line for line in lines if _name(line) not in ("torch", "megatron-core")]


def _name(requirement: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[^-\w.]", requirement)[0]).lower()


def _pip_install(*arguments: str) -> bool:
    # An environment that uv created has no pip of its own.
    pip = [sys.executable, "-m", "pip"] if find_spec("pip") else ["pip", "--python", sys.executable]
    variables = os.environ | {"PIP_NO_CACHE_DIR": "1"}
    command = [*pip, "install", *sys.argv[1:], *arguments]
    return subprocess.run(command, env=variables, check=False).returncode == 0


def main() -> None:
    """Install what is missing, or exit with an error."""
    if find_spec("tomllib") is None:
        sys.exit(
            f"This is Python {sys.version.split()[0]}, but everstep needs 3.11 or "
            "newer. In an image build, name a newer base with --build-arg BASE=IMAGE."
        )
    with tempfile.TemporaryDirectory() as folder:
        pins = Path(folder, "installed.txt")
        pins.write_text("".join(f"{name}==={version}\n" for name, version in installed().items()))
        if not _pip_install("--constraint", str(pins), *requirements()):
            sys.exit(
                "everstep's requirements could not be added. If pip reports a conflict above, "
                "upgrade that package yourself first, because this script replaces none."
            )
    # pip does not see a checkout on Python's path, and NVIDIA's package could hide it.
    has_megatron = find_spec("megatron") and find_spec("megatron.core")
    if not _pip_install("--no-deps", ".", *([] if has_megatron else ["megatron-core"])):
        sys.exit("everstep could not be installed. See pip's error above.")


if __name__ == "__main__":
    main()
