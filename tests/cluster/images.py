"""The images that the nodes have, since there is no registry to pull from.

By default, the job's image is made in seconds: it has only everstep's code, and every container
borrows this machine's /usr and the tests' packages through read-only mounts. The image of
deploy/Dockerfile.cuda, which build-image.sh builds in minutes, needs neither.
"""

import compileall
import hashlib
import json
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from pathlib import Path

import pytest
import yaml

from everstep.elastic.store.private_etcd import find_etcd
from tests.e2e.kubernetes.release import FIRST_VALUES
from tests.emulator import ROOT
from tests.integration.helm.charts import CHART

REPOSITORY = FIRST_VALUES["image"]["repository"]
TAGS = "1", "2"
"""The tags of the job's image, so that a test can upgrade to another."""
BORROWED = "/opt/borrowed"
"""The place of the tests' environment. Its own path may be below /tmp, which the chart hides."""
PAUSE = """
#include <signal.h>
#include <unistd.h>
static void end(int number) { _exit(0); }
int main(void) { signal(SIGTERM, end); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
"""
COMMAND = """#!/opt/everstep/bin/python
import sys
from everstep.trainer.cli.main import main
if __name__ == "__main__":
    sys.exit(main())
"""


def built_image():
    """Build the image of deploy/Dockerfile.cuda from this checkout, and return its archive."""
    if not (shutil.which("buildah") and shutil.which("debootstrap")):
        pytest.skip("The image needs Debian's packages buildah and debootstrap.")
    if sys.version_info[:2] != (3, 11):
        pytest.skip("The image has Debian 12's Python 3.11, and takes its Megatron from here.")
    folder = ROOT / "build/cluster-image"
    subprocess.run(["tests/cluster/build-image.sh", sys.prefix, folder], cwd=ROOT, check=True)
    return folder / "image.tar"


def write_images(folder, built):
    """Write archives of all images. `built` is an archive that replaces the job's image."""
    folder.mkdir()
    _write_pause(folder / "pause")
    _write_etcd(folder / "etcd")
    if built:
        (folder / "job.tar").symlink_to(built)
    else:
        _write_job(folder / "job", [f"{REPOSITORY}:{tag}" for tag in TAGS])


def borrowed_mounts():
    """What the default image needs of this machine, in the notation of runc."""
    # Debian's Python has links into /etc.
    places = "/usr", sys.base_prefix, *map(str, Path("/etc").glob("python3.*"))
    sources = {place: place for place in places} | {BORROWED: sys.prefix}
    return [
        {"destination": place, "source": source, "options": ["rbind", "ro"]}
        for place, source in sources.items()
    ]


def _write_pause(root):
    root.mkdir()
    command = "cc", "-static", "-Os", "-x", "c", "-o", root / "pause", "-"
    subprocess.run(command, input=PAUSE, text=True, check=True)
    _pack(root, ["registry.example.com/pause:1"], Entrypoint=["/pause"], User="65535")


def _write_etcd(root):
    (root / "bin").mkdir(parents=True)
    for name in "etcd", "etcdctl":
        shutil.copy(find_etcd().with_name(name), root / "bin")
    name = yaml.safe_load((CHART / "values.yaml").read_text())["etcd"]["image"]
    _pack(root, [name], Env=["PATH=/bin"])


def _write_job(root, names):
    for name in "etc", "everstep", "tmp":
        (root / name).mkdir(parents=True)
    for name in "bin", "lib", "lib64", "sbin":
        (root / name).symlink_to(f"usr/{name}")
    (root / "etc/passwd").write_text("everstep:x:10001:10001::/tmp:/bin/sh\n")
    _install_everstep(root / "opt/everstep")
    variables = ["PATH=/opt/everstep/bin:/usr/bin", "HOME=/tmp"]
    _pack(root, names, Entrypoint=["everstep"], Env=variables, User="10001", WorkingDir="/everstep")


def _install_everstep(environment):
    python = Path(sys.executable).resolve()
    (environment / "bin").mkdir(parents=True)
    (environment / "pyvenv.cfg").write_text(f"home = {python.parent}\n")
    (environment / "bin/python").symlink_to(python)
    (environment / "bin/everstep").write_text(COMMAND)
    (environment / "bin/everstep").chmod(0o755)

    packages = Path(sysconfig.get_path("purelib")).relative_to(sys.prefix)
    shutil.copytree(ROOT / "src/everstep", environment / packages / "everstep")
    compileall.compile_dir(environment / packages, quiet=2)
    paths = f"{BORROWED}/packages/megatron\n{BORROWED}/{packages}\n"
    (environment / packages / "borrowed.pth").write_text(paths)


def _pack(root, names, **config):
    """Replace the folder `root` by an archive as `docker save` writes it, with one layer."""
    parts = root.with_suffix(".parts")
    parts.mkdir()
    subprocess.run(["tar", "-C", root, "--mode=a+rX", "-cf", parts / "layer.tar", "."], check=True)
    digest = hashlib.sha256((parts / "layer.tar").read_bytes()).hexdigest()
    description = {
        "architecture": "arm64" if "aarch64" in sysconfig.get_platform() else "amd64",
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "config.json", "Layers": ["layer.tar"], "RepoTags": names}]
    (parts / "config.json").write_text(json.dumps(description))
    (parts / "manifest.json").write_text(json.dumps(manifest))
    with tarfile.open(root.with_suffix(".tar"), "w") as archive:
        for part in parts.iterdir():
            archive.add(part, part.name)
    shutil.rmtree(parts)
    shutil.rmtree(root)
