"""Importing megatron-core where Triton cannot run."""

import os
import subprocess
import sys

import pytest

IMPORT = "from everstep.trainer.model.megatron_import import import_megatron; import_megatron()"
WITHOUT_TRITON = """
import sys
from everstep.ntp.common.without_triton import tolerate_missing_triton

sys.modules["triton"] = None
tolerate_missing_triton()
from megatron.core import careful, kernels

assert not careful.HAVE_TRITON
kernels.add[(1,)]()
"""
MODULES = {
    "__init__": "",
    "careful": "try: import triton; HAVE_TRITON = True\nexcept ImportError: HAVE_TRITON = False",
    "kernels": "import triton, triton.language as tl\n@triton.jit\ndef add(n: tl.constexpr): ...",
}


def test_a_kernel_can_be_defined_but_not_launched_without_triton(tmp_path):
    (core := tmp_path / "megatron/core").mkdir(parents=True)
    for name, text in MODULES.items():
        (core / f"{name}.py").write_text(text)
    command = [sys.executable, "-c", WITHOUT_TRITON]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "This kernel of megatron-core needs Triton" in ended.stderr.splitlines()[-1]


@pytest.mark.chaos
def test_megatron_can_be_imported_while_the_gpus_are_hidden():
    hidden = os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    subprocess.run([sys.executable, "-c", IMPORT], env=hidden, check=True)
