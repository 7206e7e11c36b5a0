"""examples/megatron_script does what its README says, on emulated GPUs."""

import json
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.emulator.environment import variables
from tests.examples import run_example
from tests.gpu.megatron_loop.jobs import SETTINGS

PLAIN = Path(__file__).parents[2] / "gpu/stock_megatron/pretrain_plain.py"
"""It stands in for pretrain_gpt.py, which is not in the megatron-core wheel."""


@pytest.mark.chaos
def test_the_launch_script_recovers_from_a_snapshot(tmp_path):
    (tmp_path / "Megatron-LM").mkdir()
    shutil.copy(PLAIN, tmp_path / "Megatron-LM/pretrain_gpt.py")
    settings = shlex.join(f"--set={setting}" for setting in SETTINGS)
    # Emulated GPUs need longer deadlines, and no burn-in.
    prelude = f"""everstep() {{
        if [ "$1" = megatron ]; then set -- megatron {settings} "${{@:2}}"; fi
        {shlex.quote(sys.executable)} -m everstep "$@"
    }}
    export -f everstep"""
    environment = variables(2, transformer_engine=True) | {"HOME": str(tmp_path)}
    run_example("megatron_script", tmp_path, environment, prelude)
    summary = json.loads((tmp_path / "checkpoints/run/summary.json").read_text())
    assert (summary["loop"], summary["outcome"]) == ("megatron", "completed")
    assert (len(summary["failures"]), summary["lost_steps"]) == (1, 0)
    assert (tmp_path / "checkpoints/latest_checkpointed_iteration.txt").read_text() == "10"
    assert json.loads((tmp_path / "hf/config.json").read_text())["model_type"] == "llama"
