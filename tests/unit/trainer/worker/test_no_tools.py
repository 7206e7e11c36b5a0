"""A running job loads none of the tools, although its fork server imports all commands."""

import subprocess
import sys

PROGRAM = """
import sys
import everstep.trainer.cli.main, everstep.trainer.worker.preload, everstep.trainer.rank.rank
print(*sys.modules)
"""


def test_the_commands_and_a_rank_load_no_tool(monkeypatch):
    monkeypatch.delenv("EMULATED_GPUS", raising=False)
    loaded = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True).split()
    assert "everstep.trainer.rank.generation" in loaded
    assert [name for name in loaded if name.startswith("everstep.trainer.tools")] == []
