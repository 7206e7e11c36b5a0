"""With torch's CUDA build, a process that has started CUDA without GPUs can never see any."""

import pytest

from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.flags import read_flags


def test_a_script_is_read_with_the_machines_own_gpu(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        "import argparse, torch\n"
        "argparse.ArgumentParser().error(torch.cuda.get_device_properties(0).name)"
    )
    with pytest.raises(InputRefused, match="H100"):
        read_flags(Script(str(script), (), 1))
