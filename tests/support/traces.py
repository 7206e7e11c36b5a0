"""Reads the traces of `everstep profile`."""

import gzip
import json
from pathlib import Path


def operators_by_step(path):
    """The names of the CPU operators in each step of a trace."""
    events = json.loads(gzip.decompress(Path(path).read_bytes()))["traceEvents"]
    operators = [each for each in events if each.get("cat") == "cpu_op"]
    steps = [each for each in events if each["name"].startswith("ProfilerStep#")]
    return {
        int(step["name"].partition("#")[2]): [
            each["name"] for each in operators if 0 <= each["ts"] - step["ts"] <= step["dur"]
        ]
        for step in sorted(steps, key=lambda each: each["ts"])
    }


def check_traces(run_dir, output, ranks, steps):
    """Assert that `output` names a trace of each rank, with so many whole steps."""
    traces = [path for path in sorted(run_dir.glob("logs/profile-*/*")) if str(path) in output]
    assert [path.name for path in traces] == [f"rank-{n}.pt.trace.json.gz" for n in ranks], output
    for found in map(operators_by_step, traces):
        assert [*found] == [*range(min(found), min(found) + steps)]
        assert f"iterations {min(found) + 1} to {max(found) + 1}" in output
        for names in found.values():
            assert "aten::mm" in names and any("Backward" in name for name in names)
