"""examples/megatron_script does what its README says, on emulated GPUs."""

import json
import shlex
import sys

import pytest

from tests.emulator.environment import variables
from tests.examples import run_example
from tests.megatron.support.jobs import SETTINGS


@pytest.mark.chaos
def test_the_example_recovers_saves_and_exports(tmp_path):
    settings = shlex.join(f"--set={setting}" for setting in SETTINGS)
    # Emulated GPUs need longer deadlines.
    prelude = f"""everstep() {{
        if [ "$1" = megatron ]; then set -- megatron {settings} "${{@:2}}"; fi
        {shlex.quote(sys.executable)} -m everstep "$@"
    }}
    export -f everstep"""
    run_example("megatron_script", tmp_path, variables(4), prelude)
    summary = json.loads((tmp_path / "checkpoints/run/summary.json").read_text())
    assert (summary["loop"], summary["outcome"]) == ("megatron", "completed")
    assert [each["action"] for each in summary["failures"]] == ["CONTINUE", "DROP_REPLICA"]
    assert summary["lost_steps"] == 0
    assert (tmp_path / "checkpoints/latest_checkpointed_iteration.txt").read_text() == "30"
    assert json.loads((tmp_path / "hf/config.json").read_text())["model_type"] == "llama"
