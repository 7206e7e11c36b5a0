"""Measure the time and memory of an export, compared with a plain copy of the exported files.

python -m benchmarks.export RUN_DIR
"""

from __future__ import annotations

import resource
import shutil
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from everstep.trainer.weights.commands import export


def main(run: Path) -> None:
    """Print the results. Imports are included in the memory, but not in the time."""
    with TemporaryDirectory(dir=run.parent) as folder:
        out, began = Path(folder, "out"), time.monotonic()
        export(run, out, "hf", None, None)
        exported = time.monotonic()
        shutil.copytree(out, Path(folder, "copy"))
        copied = time.monotonic()
        size = sum(file.stat().st_size for file in out.iterdir())
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    print(
        f"{size / 1e9:.2f} GB: export {exported - began:.1f} s in {memory / 1e9:.2f} GB of memory, "
        f"copy {copied - exported:.1f} s"
    )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
