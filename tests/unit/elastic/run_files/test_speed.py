"""Throughput, MFU and peak memory, from the ranks' reports to what people read."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from builders import DEMO, STEP_METRICS, first_plan, step_done
from msgspec.structs import replace

from everstep.elastic.run_files.progress import RecentSteps
from everstep.elastic.run_files.speed import Speed, speed_of
from everstep.elastic.run_files.steps import StepAssembler
from everstep.trainer.config.file import load
from everstep.trainer.features.metrics.gpu_usage.gpu_metrics import (
    PEAK_TFLOPS,
    gpus_of,
    listed_peak,
    peak_flops,
)
from everstep.trainer.views.progress_text import progress_rows

ROOT = Path(__file__).parents[4]
LINE = {"seconds": 2.0, "tokens": 64_000, "gpus": 8, "flops": 6.4e15, "peak_flops": 1e15}


def test_rates_leave_out_validation_and_saves_and_weigh_steps_by_their_time():
    paused = LINE | {"seconds": 9.0, "valid_seconds": 3.0, "save_seconds": 4.0}
    assert speed_of([LINE]) == speed_of([paused]) == Speed(32_000, 4000, 400, 0.4)
    assert speed_of([LINE, LINE | {"seconds": 6.0}]) == Speed(16_000, 2000, 200, 0.2)


def test_what_a_line_does_not_tell_is_unknown_and_lowers_no_mean():
    released = {"seconds": 2.0, "tokens": 64_000}
    assert speed_of([released]) == Speed(32_000)
    assert speed_of([released, LINE]) == speed_of([LINE])
    assert speed_of([LINE | {"peak_flops": None}]) == Speed(32_000, 4000, 400, None)
    assert speed_of([LINE | {"seconds": 0.0}]) == speed_of([]) == Speed()


def test_a_line_has_its_rates_and_the_memory_of_a_rank_that_reports_late():
    plan = first_plan()
    log = StepAssembler({1: plan})
    first, late, _, last = (member for _, member in plan.placement)
    step_metrics = replace(STEP_METRICS, tokens=4000, gpus=4, flops=2e12, peak_flops=1e12)

    def line_of(step):
        fields = {"step_metrics": step_metrics, "awaited": True, "peak_memory_bytes": 10}
        log.add_report(step_done(1, first, step, 10.0 + step, **fields))
        (done,) = log.add_report(step_done(1, last, step, 10.0 + step, **fields))
        return done.line.entry()

    line = line_of(0)
    assert (line["tokens_per_second_per_gpu"], line["tflops_per_gpu"]) == (1000, 0.5)
    assert (line["mfu"], line["peak_memory_bytes"]) == (0.5, 10)
    log.add_report(step_done(1, late, 0, 10.0, peak_memory_bytes=30))
    assert line_of(1)["peak_memory_bytes"] == 30


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (LINE | {"peak_memory_bytes": 61 << 30}, ["4,000", "400", "40.0%", "61.0 GiB"]),
        (LINE | {"flops": 2e10, "peak_flops": None}, ["4,000", "0.00125", None, None]),
    ],
)
def test_the_figures_in_words(line, expected):
    recent = RecentSteps()
    recent.add([line | {"step": step, "loss": 1.0} for step in range(3)])
    shown = progress_rows(recent.progress(10))
    names = "tokens/s/GPU", "TFLOP/s/GPU", "MFU", "peak memory"
    assert [shown.get(name) for name in names] == expected


@pytest.mark.parametrize(
    ("name", "precision", "tflops"),
    [
        ("NVIDIA H100 80GB HBM3", "bfloat16", 989),
        ("NVIDIA H100 80GB HBM3", "fp8", 1979),
        ("NVIDIA H100 PCIe", "float16", 756),
        ("NVIDIA A100-SXM4-80GB", "bfloat16", 312),
        ("NVIDIA A100 80GB PCIe", "bfloat16", 312),
        ("NVIDIA GB200", "bfloat16", 2450),
        ("NVIDIA B200", "fp4", 9000),
        ("NVIDIA H100 80GB HBM3", "float32", None),
        ("NVIDIA H100 NVL", "bfloat16", None),
        ("NVIDIA A100-SXM4-40GB MIG 3g.20gb", "bfloat16", None),
        ("NVIDIA A100-SXM4-80GB", "fp8", None),
        ("NVIDIA RTX A1000", "bfloat16", None),
    ],
)
def test_the_peak_follows_from_the_name_and_the_precision(name, precision, tflops):
    assert listed_peak(name, precision) == (tflops and tflops * 1e12)


def test_the_setting_overrides_the_table(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "NVIDIA H200")
    gpu, fp8 = torch.device("cuda", 0), SimpleNamespace(fp8="hybrid")
    config = load(DEMO, ["train.dtype=bfloat16"])
    assert (peak_flops(config, gpu, None), peak_flops(config, gpu, fp8)) == (989e12, 1979e12)
    given = load(DEMO, ["model.peak_flops=5e14"])
    assert peak_flops(given, gpu, fp8) == 5e14


def test_a_scaled_job_counts_the_gpus_of_its_new_size():
    sizes = (SimpleNamespace(full_replicas=replicas) for replicas in (0, 3))
    assert [gpus_of(load(DEMO, []), plan) for plan in sizes] == [8, 12]


def test_the_manual_names_the_gpus_with_a_known_peak():
    page = (ROOT / "docs/monitoring.md").read_text()
    listed = re.search(r"knows the dense peak of the (.*?) in the job", page, re.DOTALL)[1]
    assert set(re.findall(r"[A-Z]\w+", listed)) == {name.split()[0] for name in PEAK_TFLOPS}
