"""NVRx: ft_launcher's options, the manual's check of storage, and the advice to install it."""

import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from everstep.elastic.allocation.torchrun_parser import parse
from everstep.health.probes.user_check import UserCheck
from everstep.trainer.cli.torchrun_options import USED, TorchrunOptions
from tests.add_ons import add_on
from tests.emulator.forking import call
from tests.megatron.support.jobs import TINY, run_job

MANUAL = Path(__file__).parents[3] / "docs/multi-node.md"


def signals_before_and_after_a_loss(folder):
    sys.path[:0] = str(folder), str(add_on("nvrx"))
    os.environ["PYTHONPATH"] = str(add_on("nvrx"))
    check = UserCheck("site_checks:paths", 60.0)
    before = [it.code for it in check.read(0.0)]
    (folder / "data").rmdir()
    return before, [it.code for it in check.read(60.0)]


def test_the_manuals_check_notices_lost_storage(tmp_path):
    (module,) = re.findall(r"```python\n(from nvidia_res.*?)```", MANUAL.read_text(), re.S)
    (tmp_path / "site_checks.py").write_text(module.replace("/shared", str(tmp_path)))
    (tmp_path / "data").mkdir()
    assert call(signals_before_and_after_a_loss, tmp_path) == ([], ["check_failed"])


def lines_of_ft_launcher():
    sys.path.insert(0, str(add_on("nvrx")))
    from nvidia_resiliency_ext.fault_tolerance.launcher import get_args_parser

    return [
        [option] if action.nargs == 0 else [option, next(iter(action.choices or "1"))]
        for action in get_args_parser()._actions
        for option in action.option_strings
        if action.dest != "help"
    ]


def test_every_option_of_ft_launcher_is_used_or_ignored_with_a_note():
    lines = call(lines_of_ft_launcher)
    assert len(lines) > 100
    for words in lines:
        line = parse([*words, "gpt.py"], {})
        assert line["script"] == ["gpt.py"], words
        options = TorchrunOptions(line["options"], {}, line["unknown"], line["of_nvrx"])
        options.check(is_allocated=True)
        assert options.given.keys() & USED or [*options.notes()], words


@pytest.mark.skipif(bool(find_spec("nvidia_resiliency_ext")), reason="the package is installed")
def test_async_save_without_the_package_names_the_extra(tmp_path):
    saving = "--save saved --save-interval 2 --async-save --use-persistent-ckpt-worker"
    job = run_job(tmp_path, *TINY, saving, gpus=1, options="--dry-run")
    assert "pip install 'everstep[nvrx]'" in job.run.output
