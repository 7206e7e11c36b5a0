"""`everstep --help` answers at once."""

import subprocess
import sys


def test_help_loads_no_torch():
    command = [sys.executable, "-X", "importtime", "-m", "everstep", "--help"]
    ended = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "compare" in ended.stdout
    imported = {line.rpartition("|")[2].strip() for line in ended.stderr.splitlines()}
    assert "typer" in imported, "the list of imports was not understood"
    assert not {"torch", "numpy", "megatron"} & imported
