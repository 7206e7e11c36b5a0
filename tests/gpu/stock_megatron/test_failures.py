"""A stock run that goes wrong says why, and leaves no process behind."""

from pathlib import Path

import pytest

from everstep.trainer.tools.emulator.reports import Report
from tests.gpu.stock_megatron.oracle import StockFailed, run_stock
from tests.gpu.stock_megatron.results import reports_beyond

# Rank 1 goes wrong when both ranks have started a child. Rank 0 would wait for ever.
SCRIPT = """
import os, signal, torch
if not (child := os.fork()):
    signal.pause()
with open("pids", "a") as file:
    print(os.getpid(), child, file=file)
torch.distributed.init_process_group("gloo")
torch.distributed.barrier()
if os.environ["RANK"] == "1":
    {}
signal.pause()
"""


def run_text(folder, text, **options):
    (script := folder / "script.py").write_text(text)
    # Other tests need this server too.
    return run_stock(folder, script=script, transformer_engine=True, **options)


@pytest.mark.parametrize(
    ("statement", "said", "seconds"),
    [
        ("raise ValueError('bad data')", r"rank 1 exited with 1.*ValueError: bad data", 60),
        ("os.abort()", r'rank 1 died of SIGABRT.*script.py", line 10', 60),
        ("signal.pause()", r'ranks \[0, 1\] have not ended.*script.py", line 11.*line 10', 8),
    ],
    ids=["raises", "crashes", "hangs"],
)
def test_the_error_has_the_rank_and_its_stack(tmp_path, statement, said, seconds):
    with pytest.raises(StockFailed, match=f"(?s){said}"):
        run_text(tmp_path, SCRIPT.format(statement), ranks=2, seconds=seconds)
    pids = (tmp_path / "pids").read_text().split()
    assert len(pids) == 4
    assert [pid for pid in pids if Path("/proc", pid).exists()] == []


def test_a_rank_cannot_import_everstep(tmp_path):
    with pytest.raises(StockFailed, match="ModuleNotFoundError: import of everstep"):
        run_text(tmp_path, "import everstep")


def test_what_the_emulator_reports_is_returned(tmp_path):
    race = """import torch
tensor = torch.zeros(4, device="cuda")
with torch.cuda.stream(torch.cuda.Stream()):
    tensor.add_(1)
torch.cuda.synchronize()"""
    run = run_text(tmp_path, race)
    assert [each.kind for each in run.reports] == ["RACE"]
    elsewhere = Report("RACE", run.reports[0].text.replace("stream 0", "stream 3"), "")
    other = Report("RACE", run.reports[0].text.replace("add_", "mul_"), "")
    assert reports_beyond(run, [elsewhere, other]) == [other]
