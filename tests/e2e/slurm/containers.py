"""An Apptainer image without Slurm's commands. Libraries and packages are bound into it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.add_ons import add_on
from tests.support.launcher import EVERSTEP

APPTAINER = add_on("apptainer")
PROGRAMS = "sh", "env", "openssl", "make", "g++"
LIBRARIES = "/usr/lib", "/usr/lib64", "/usr/local/lib"
DEFINITION = """Bootstrap: scratch
%setup
    cp -a {root}/. "$APPTAINER_ROOTFS"
%environment
    export PATH={path}
"""


def require_apptainer():
    if not APPTAINER.exists():
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up("needs Apptainer, which `make slurm-test` installs")


def build_image(image, scratch):
    """Write the file `image`, with the empty folder `scratch` to work in."""
    root = scratch / "root"
    (root / "usr/bin").mkdir(parents=True)
    for name in "bin", "lib", "lib64":
        (root / name).symlink_to(f"usr/{name}")
    python = Path(sys.executable).resolve()
    for name in "python3", python.name:
        shutil.copy(python, root / "usr/bin" / name)
    for name in PROGRAMS:
        shutil.copy(shutil.which(name), root / "usr/bin")
    definition = scratch / "image.def"
    definition.write_text(DEFINITION.format(root=root, path=f"{EVERSTEP.parent}:/usr/bin"))
    own = {"PATH": _path(), "APPTAINER_CONFIGDIR": scratch, "APPTAINER_CACHEDIR": scratch}
    subprocess.run(["apptainer", "--quiet", "build", image, definition], env=own, check=True)


def variables(folders):
    """What a user exports to run that image, with these `folders` in it too."""
    bound = [folder for folder in (*LIBRARIES, *folders) if Path(folder).exists()]
    return {"PATH": _path(), "APPTAINER_BIND": ",".join(map(str, dict.fromkeys(bound)))}


def _path():
    return f"{APPTAINER / 'bin'}:{os.environ['PATH']}"
