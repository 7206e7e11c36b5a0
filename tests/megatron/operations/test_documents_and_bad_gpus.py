"""What a job leaves for a later diagnosis: the documents of its batches, and its bad GPUs."""

import json
from functools import partial

import pytest

from benchmarks.lib import fake_nvml
from tests.gpu.stock_megatron.jobs import SMALL
from tests.gpu.stock_megatron.oracle import run_stock
from tests.megatron.support.documents import shown_samples, write_datasets
from tests.megatron.support.installation import PLAIN
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.mock_host import use_fake_driver

pytestmark = pytest.mark.chaos
READ = "    batch = next(iterator)\n"
NOTE = """    with open(f"read-{global_vars.get_train_state().iteration + 1}", "a") as file:
        print(*batch["tokens"].tolist(), sep="\\n", file=file)
"""


def test_documents_match_stock_through_a_ramp_skips_and_a_lost_replica(tmp_path):
    datasets, script = write_datasets(tmp_path), tmp_path / "pretrain_noting.py"
    script.write_text(PLAIN.read_text().replace(READ, READ + NOTE))
    flags = (
        SMALL.replace("--global-batch-size 8", "--step-batch-size-schedule 0:4,190:8"),
        # Megatron sizes the data set for one microbatch per replica and iteration.
        "--train-iters 16 --exit-interval 8",
        f"--data-path 0.7 {tmp_path}/web 0.3 {tmp_path}/code --split 1,0,0 --eval-iters 0",
        "--tokenizer-type NullTokenizer",
    )
    options = {"script": script, "transformer_engine": True}
    run_stock(tmp_path / "stock", *flags, ranks=2, **options)
    skips, faults = "--iterations-to-skip 3 4", [kill(6, "backward")]
    job = run_job(tmp_path / "job", *flags, skips, faults=faults, **options)

    assert [line["step"] for line in job.run.steps] == [0, 1, 4, 5, 6, 7], job.run.output
    for iteration in range(1, 9):
        read = (tmp_path / f"stock/read-{iteration}").read_text().splitlines()
        shown = shown_samples(job.run.directory, iteration, datasets)
        assert sorted(tokens[:-1] for tokens in shown) == sorted(map(json.loads, read))


def test_a_gpu_that_needs_a_reset_is_recorded_with_its_uuid(tmp_path):
    pytest.importorskip("pynvml")
    answers = {"count": 2, "emulated": 1, f"field.1.{fake_nvml.RECOVERY_ACTION}.0": 4}
    driver = fake_nvml.FakeDriver(tmp_path / "driver", answers)
    job = run_job(
        tmp_path,
        SMALL,
        settings=[f"health.bad_nodes_file={tmp_path}/bad", "health.probe_seconds=0.2"],
        patches=[partial(use_fake_driver, fake_nvml.build(tmp_path), driver.script)],
        transformer_engine=True,
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    (line,) = (tmp_path / "bad").read_text().splitlines()
    assert line.split()[2:4] == ["xid", "GPU-00000000-0000-0000-0000-000000000001"]
    assert "the GPU needs a reset soon" in line
