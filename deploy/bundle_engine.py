"""Prepares Transformer Engine for `make gpu-bundle`: bundle_engine.py FOLDER VERSION [ARCH]

It replaces the wheels in FOLDER by their contents, and adds the source of the torch extension. With
ARCH, such as 90, it blanks the machine code for all other GPUs, which then compresses to nothing.
"""

from __future__ import annotations

import mmap
import re
import shutil
import struct
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import urljoin
from urllib.request import urlopen

from pip._internal.commands import create_command

OPTIONAL_SYMBOL: Final = "cublasLtGroupedMatrixLayoutInit_internal"
"""It came with cuBLAS 13.2, and torch 2.11 has 13.1. Its caller checks the version first."""
SYMBOL_BYTES: Final = 24
WEAK: Final = 0x20
FATBIN_MAGIC: Final = b"\x50\xed\x55\xba"


def main(folder: Path, version: str, arch: int | None) -> None:
    """Unpack and change the wheels, and download the source."""
    for wheel in list(folder.glob("*.whl")):
        shutil.unpack_archive(wheel, folder, "zip")
        wheel.unlink()
    libraries = folder / "transformer_engine/wheel_lib"
    # It needs a newer NCCL than most torches have, and the extension is built without it.
    (libraries / "libnccl_ep.so").unlink(missing_ok=True)
    library = libraries / "libtransformer_engine.so"
    subprocess.run(["strip", library], check=True)
    sections = _readelf(library, "--sections")
    symbol = re.search(rf"(\d+):.*{OPTIONAL_SYMBOL}", _readelf(library, "--dyn-syms"))
    with library.open("r+b") as file, mmap.mmap(file.fileno(), 0) as data:
        if symbol:
            binding = _section(sections, ".dynsym").start + SYMBOL_BYTES * int(symbol[1]) + 4
            data[binding] = data[binding] & 0x0F | WEAK
        if arch:
            _keep_only(arch, data, _section(sections, ".nv_fatbin"))
    _download_source(f"transformer_engine_torch-{version}", folder / "source")


def _readelf(library: Path, option: str) -> str:
    return subprocess.check_output(["readelf", "--wide", option, library], text=True)


def _section(sections: str, name: str) -> range:
    """Return the bytes of the file that a section takes."""
    ((start, size),) = re.findall(rf" {re.escape(name)}\s+\w+\s+\w+\s+(\w+)\s+(\w+)", sections)
    return range(int(start, 16), int(start, 16) + int(size, 16))


def _keep_only(arch: int, data: mmap.mmap, section: range) -> None:
    """The section is a row of fat binaries, each with an entry for every kind of GPU."""
    end = section.start
    found = set()
    while (start := data.find(FATBIN_MAGIC, end, section.stop)) >= 0:
        header, length = struct.unpack_from("<HQ", data, start + 6)
        entry = start + header
        end = entry + length
        while entry < end:
            header, length = struct.unpack_from("<IQ", data, entry + 4)
            (own,) = struct.unpack_from("<I", data, entry + 28)
            found.add(own)
            entry += header + length
            if own != arch:
                data[entry - length : entry] = bytes(length)
    if arch not in found:
        sys.exit(f"BUNDLE_ARCH is {arch}, but Transformer Engine has code for {sorted(found)}.")


def _download_source(name: str, target: Path) -> None:
    """pip would build a source package to read its metadata, so this asks pip's index itself."""
    options, _ = create_command("download").parse_args([])
    page = f"{options.index_url.rstrip('/')}/transformer-engine-torch/"
    link, *_ = re.findall(
        rf'href="([^"#]*{re.escape(name)}\.tar\.gz)', urlopen(page).read().decode()
    )
    with TemporaryDirectory() as scratch:
        archive = Path(scratch, "source.tar.gz")
        archive.write_bytes(urlopen(urljoin(page, link)).read())
        subprocess.run(["tar", "xzf", archive, "-C", scratch], check=True)
        for part in "csrc", "common_headers":
            shutil.copytree(Path(scratch, name, part), target / part)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]) if sys.argv[3:] else None)
