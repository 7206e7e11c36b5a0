"""What the script does before it imports torch. The launcher's read leaves no record of it."""

import json
import os
from pathlib import Path

RECORD = Path(os.environ["RECORD"])
ORDERS = json.loads((RECORD / "orders.json").read_text())

with (RECORD / "starts").open("a") as file:
    print(os.environ["RANK"], file=file)

if "has_caches_for_each_rank" in ORDERS["habits"]:
    for name in "TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR":
        os.environ[name] = str(RECORD / f"kernels{os.environ['RANK']}")
