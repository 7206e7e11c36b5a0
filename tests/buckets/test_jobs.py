"""Real jobs whose --save or --load is in a bucket."""

import os
import signal
from pathlib import Path

import pytest

from everstep.elastic.checkpoint.megatron_tracker import folder_of, iterations, latest_iteration
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.snapshots.files import newest_on_disk
from everstep.trainer.launch.exit_codes import ExitCode
from tests.buckets.s3 import ACCESS_KEY, SECRET_KEY
from tests.gpu.stock_megatron.oracle import run_stock
from tests.megatron.support.background import ENDLESS
from tests.megatron.support.bridge_jobs import RECIPE, run_recipe
from tests.megatron.support.commands import everstep
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job
from tests.megatron.support.saves import save_after_every_step

# The emulator cannot share a GPU's memory with another process.
ASYNCHRONOUS = "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm"


def flags_for(save, interval):
    return f"--enable-msc --save {save} --load {save} --save-interval {interval}"


def saved(job, event="checkpoint"):
    return [entry["step"] + 1 for entry in job.entries(event)]


def check_no_credentials(folder, objects):
    assert SECRET_KEY in Path(os.environ["MSC_CONFIG"]).read_text()
    files = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    for name, content in (files | objects).items():
        assert SECRET_KEY.encode() not in content and ACCESS_KEY.encode() not in content, name
    assert not (folder / "msc:").exists()


def test_a_job_in_a_bucket_recovers_from_its_snapshots(s3, on_s3, stock, tmp_path):
    flags = *TINY, "--train-iters 6"
    faults = [kill(4, "backward", heal_at_step=0)]
    job = run_job(tmp_path, *flags, flags_for(on_s3, 2), gpus=1, faults=faults)
    check_same_bits(job, stock(*flags))
    assert job.entries("plan")[-1]["snapshot"] is not None
    assert saved(job) == iterations(on_s3) == [2, 4, 6]
    assert all(entry["bytes"] for entry in job.entries("checkpoint"))
    assert "completed" in everstep("status", on_s3).stdout
    check_no_credentials(tmp_path, s3.objects(on_s3.removeprefix("msc://s3/")))


@pytest.mark.chaos
def test_a_run_on_s3_outlives_a_gpu_an_outage_a_stop_and_a_rollback(
    s3, on_s3, job, stock, tmp_path
):
    prefix = on_s3.removeprefix("msc://s3/")
    flags = flags_for(on_s3, 8), ASYNCHRONOUS
    job.configure(*flags, gpus=2)
    launcher = job.start("run", job.faults(kill(20, "backward", replica=1)))
    job.wait_for(lambda: saved(job))
    first = saved(job)[0]
    untouched = s3.objects(f"{prefix}/iter_{first:07}/")
    job.trains_with("node0/0")
    assert job.entries("plan")[-1]["snapshot"] is not None

    plans = len(job.entries("plan"))
    s3.relay.fail(b".distcp HTTP")
    lost = job.wait_for(lambda: s3.relay.is_down and saved(job, "checkpoint_given_up"))[0]
    job.trains_with("node0/0")
    s3.relay.restore()
    job.wait_for(lambda: saved(job)[-1] > lost)
    assert len(job.entries("plan")) == plans

    asked = everstep("checkpoint", "save", on_s3)
    assert asked.stdout.startswith(f"{on_s3}/iter_"), asked.output
    assert job.end(launcher, signal.SIGTERM).exit_code == ExitCode.SAVED, job.logs()
    last = len(job.steps())
    assert latest_iteration(on_s3) == last
    job.check_losses(stock)
    listed = everstep("checkpoint", "ls", job.run_dir).stdout
    assert "complete, latest" in listed and f"iter_{lost:07}" not in listed, listed

    abandoned = s3.objects(f"{prefix}/iter_{last:07}/")
    rollback = everstep("rollback", job.run_dir, "--to", first)
    assert rollback.exit_code == 0, rollback.output
    assert (iterations(on_s3), latest_iteration(on_s3)) == ([first], first)
    count = len(saved(job))
    launcher = job.start("run")
    job.wait_for(lambda: saved(job)[count:])
    assert saved(job)[count] == first + 8
    assert job.end(launcher, signal.SIGTERM).exit_code == ExitCode.SAVED, job.logs()
    assert s3.objects(f"{prefix}/{SKIPPED}/iter_{last:07}/") == abandoned
    assert s3.objects(f"{prefix}/iter_{first:07}/") == untouched
    assert everstep("checkpoint", "verify", on_s3).exit_code == 0
    check_no_credentials(tmp_path, s3.objects(prefix))

    done = latest_iteration(on_s3)
    resumes = f"--enable-msc --load {on_s3} --exit-interval {done + 2}"
    rest = run_stock(tmp_path / "torchrun", ENDLESS, resumes)
    whole = stock(ENDLESS, f"--exit-interval {done + 2}")
    assert [*rest.steps] == [done + 1, done + 2]
    assert rest.losses == pytest.approx(whole.losses[done:], abs=1e-4)


@pytest.mark.chaos
def test_a_job_waits_out_a_hung_save_and_resumes_from_a_snapshot_in_its_bucket(
    s3, on_s3, job, stock
):
    job.configure(flags_for(on_s3, 32))
    s3.relay.fail(b".distcp HTTP", hangs=True)
    launcher = job.start("run")
    job.wait_for(lambda: job.entries("storage_hangs"))
    s3.relay.restore()
    job.wait_for(lambda: saved(job))
    assert saved(job)[0] == 32 and not job.entries("failure")
    job.trains_with("node0/0")
    assert everstep("stop", job.run_dir).exit_code == 0
    job.finish(launcher)
    snapshot = newest_on_disk(on_s3)
    assert snapshot.step >= latest_iteration(on_s3), job.logs()

    launcher = job.start("run")
    job.wait_for(lambda: len(job.entries("plan")) > 1)
    assert job.entries("plan")[-1]["snapshot"] == snapshot.step
    job.trains_with("node0/0")
    assert job.end(launcher, signal.SIGINT).exit_code == ExitCode.SAVED, job.logs()
    job.check_losses(stock)
    assert newest_on_disk(on_s3) is None


@pytest.mark.chaos
def test_a_bucket_keeps_what_torchrun_would_and_is_exported_and_fine_tuned(s3, on_s3, tmp_path):
    llama = """--normalization RMSNorm --swiglu --disable-bias-linear --position-embedding-type rope
    --untie-embeddings-and-output-weights --tokenizer-type NullTokenizer --train-iters 6"""
    retains = "--save-retain-interval 4"
    run_stock(tmp_path / "torchrun", *TINY, llama, flags_for(f"{on_s3}-stock", 2), retains)
    options = {"gpus": 1, "patches": [save_after_every_step]}
    job = run_job(tmp_path / "base", *TINY, llama, flags_for(on_s3, 2), retains, **options)
    assert {*saved(job)} > {2, 4, 6}, job.run.output
    assert iterations(on_s3) == iterations(f"{on_s3}-stock")

    folder_of(on_s3, 6).download(copy := tmp_path / "iter_0000006")
    for source, out in (on_s3, tmp_path / "direct"), (copy, tmp_path / "copied"):
        done = everstep("checkpoint", "export", source, out, "--to=hf", "--ignore-flags=focus")
        assert done.exit_code == 0, done.output
    (weights,) = (tmp_path / "direct").glob("*.safetensors")
    assert weights.read_bytes() == (tmp_path / "copied" / weights.name).read_bytes()

    tunes = f"--enable-msc --load {on_s3} --finetune --save saved --save-interval 3"
    faults = [kill(4, "backward", heal_at_step=0)]
    tuned = run_job(tmp_path / "tuned", *TINY, llama, tunes, gpus=1, faults=faults)
    check_same_bits(tuned, run_stock(tmp_path / "tuned-stock", *TINY, llama, tunes))
    assert tuned.entries("plan")[-1]["snapshot"] is not None
    assert iterations(tmp_path / "tuned/saved") == [3, 6]


@pytest.mark.chaos
def test_most_recent_k_counts_only_the_recipes_checkpoints_in_a_bucket(s3, tmp_path):
    save = "msc://disk/bridge"
    (script := tmp_path / "recipe.py").write_text(
        "import runpy\n"
        "from megatron.core.msc_utils import MultiStorageClientFeature\n"
        "MultiStorageClientFeature.enable()\n"
        f"runpy.run_path('{RECIPE}', run_name='__main__')\n"
    )
    job = run_recipe(
        tmp_path,
        f"checkpoint.save={save!r} checkpoint.load={save!r} checkpoint.most_recent_k=2",
        script=script,
        gpus=1,
        faults=[kill(4, "backward", heal_at_step=0)],
        patches=[save_after_every_step],
    )
    assert {*saved(job)} > {3, 4, 6}, job.run.output
    assert job.entries("plan")[-1]["snapshot"] is not None
    assert iterations(save) == [3, 6]
