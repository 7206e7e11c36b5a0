"""`everstep simulate`: its answers in each form, and what it refuses."""

import json
import re
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.flags import Flags, job_settings
from everstep.trainer.tools.simulation.costs import Costs
from everstep.trainer.tools.simulation.scenario import Scenario

EXAMPLE = Path(__file__).parents[5] / "configs/llama-3.1-70b.yaml"
QUICK = "--seeds", "3", "--up-to", "0", "--estimate"
TP8 = (
    "--set=parallel.tensor=8",
    "--set=parallel.pipeline=4",
    "--set=megatron.guests.degrees=[4,5,6,7,8]",
)


def simulate(*options, job=EXAMPLE):
    words = ["simulate", str(job), *QUICK, *map(str, options)]
    return CliRunner().invoke(app, words, env={"COLUMNS": "200"})


def answer(*options, job=EXAMPLE):
    result = simulate("--json", *options, job=job)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def test_json_accounts_for_all_time_and_depends_only_on_the_seed():
    found = answer("--price", 3, "--cost", "restart=600")
    assert found == answer("--price", 3, "--cost", "restart=600")
    assert found["policies"] != answer("--cost", "restart=600", "--seed", 3)["policies"]
    assert list(found["policies"]) == [
        *("megatron-loop", "megatron-tolerant"),
        *("nvrx", "restart", "drop", "drop-ideal", "torchrun"),
    ]
    restart = found["policies"]["restart"]
    for name, each in found["policies"].items():
        assert each["goodput"] + sum(each["lost"].values()) == pytest.approx(1)
        paid = 2048 + 8 * each["spares"]
        assert each["paid_goodput"] == pytest.approx(each["goodput"] * 2048 / paid)
        gpus = (each["goodput"] - restart["goodput"]) * 2048
        hours = (gpus - 8 * (each["spares"] - restart["spares"])) * 30 * 24
        assert found["dollars_saved"][name] == pytest.approx(3 * hours)
    assert found["assumptions"].keys() >= set(Costs._fields)
    assert found["assumptions"]["restart"] == "600 s: from --cost"


def test_figure_for_a_lower_overhead_is_what_a_simulation_with_it_gives():
    found, cheap = answer(), answer("--cost", "megatron_ratio=1.003")["policies"]
    for name in "megatron-loop", "megatron-tolerant":
        assert found["with_low_overhead"][name] == pytest.approx(cheap[name]["paid_goodput"])


def test_more_gpu_memory_saves_an_interleaved_job_its_recomputation():
    small, large = (answer("--spares", 0, "--gpu-memory", n)["policies"] for n in (72, 141))
    assert 0.94 < small["megatron-loop"]["goodput"] < large["megatron-loop"]["goodput"]


def test_table_and_plot_show_sizes_at_which_everstep_does_not_win(tmp_path):
    result = simulate("--up-to", 32768, "--days", 10, "--plot", plot := tmp_path / "sizes.svg")
    assert result.exit_code == 0, result.output
    assert re.search("megatron-loop gains nothing over .*drop-ideal", result.stdout)
    assert re.search("megatron-loop beats restart on .*32,768 GPUs", result.stdout)
    assert "The drop and restart policies shrink the global batch" in result.stdout
    assert "Simulating 32,768 GPUs" in result.stderr
    assert all(words in plot.read_text() for words in ("(simulated)", "32,768", "drop the replica"))


@pytest.mark.parametrize("name", ["llama-3.1-70b", "mixtral-8x7b"])
def test_verify_agrees_on_the_example_jobs(name):
    result = simulate("--verify", 10, "--planner", job=EXAMPLE.with_stem(name))
    assert result.exit_code == 0, result.output
    assert result.stdout.count("10 of 10 layouts are the real planner's") == 2


def test_verify_lists_the_states_in_which_an_estimate_differs():
    result = simulate("--verify", 50, "--live-repairs")
    assert result.exit_code == 1
    assert ", but planned " in result.stdout
    assert "Its throughput is off by" in result.stdout


def test_the_spares_for_a_target_are_found_or_said_to_be_out_of_reach():
    def restart(*options):
        found = answer("--batch", "pause", "--target", 0.9, *options)
        return found["least_spares"]["restart"], found["policies"]["restart"]["goodput"]

    needed, _ = restart()
    assert restart("--spares", 0)[1] < 0.9 < restart("--spares", 2 * needed)[1]
    assert answer("--target", 1)["least_spares"]["restart"] is None


def test_nonuniform_tp_gains_with_the_share_of_single_gpu_failures():
    shares = "--single-gpu-share", 0, "--single-gpu-share", 0.85
    swept = answer(*TP8, "--set=train.batch_tolerance=0.02", "--spares", 0, *shares)["by_share"]
    none, most = ({name: e["lost"]["degraded"] for name, e in s.items()} for s in swept.values())
    assert most["megatron-loop"] < none["megatron-loop"] / 2
    assert most["drop"] == pytest.approx(none["drop"], rel=0.05)


def test_a_trace_is_replayed_or_resampled(tmp_path):
    (trace := tmp_path / "trace.csv").write_text("node,start_day,end_day\na,1,3\nb,5,6\n")
    options = "--failures", trace, "--trace-nodes", 256, "--trace-days", 10, "--spares", 0
    replayed = answer(*options, "--days", 10, "--replay")["policies"]["drop"]
    assert replayed["interruptions"] == 2
    assert replayed["lost"]["degraded"] == pytest.approx(3 / 10 / 64, rel=0.02)
    assert answer(*options, "--days", 100)["policies"]["drop"]["interruptions"] == 20
    assert "Remove --replay" in simulate(*options, "--days", 11, "--replay").stderr


def test_policy_that_cannot_run_the_job_is_left_out_with_its_reason():
    found = answer("--set", "megatron.why_not.batch_tolerance=it ramps up")
    assert "megatron-tolerant" not in found["policies"]
    assert found["cannot_run"] == {"megatron-tolerant": "it ramps up"}


@pytest.fixture
def job(tmp_path):
    """The file of a script's job, which saves every three steps."""
    (script := tmp_path / "pretrain.py").touch()
    model = {"layers": 2, "hidden": 64, "heads": 4, "query_groups": 4, "head_channels": 16}
    model |= {"ffn": 128, "vocabulary": 256, "head_parameters": 2048, "group_parameters": 2048}
    settings = {
        "script": {"world_size": 64},
        "parallel": {"tensor": 4, "pipeline": 1, "replicas": 16},
        "megatron": {"guests": {"degrees": [1, 2, 3, 4], "model": model}},
        "train": {"steps": 9, "global_batch_size": 256, "micro_batch_size": 1, "seq_length": 8},
        "checkpoint": {"location": str(tmp_path / "save"), "every_steps": 3},
    }
    tree = job_settings(Script(str(script), (), 64), Flags(settings, [], (), ()))
    (job := tmp_path / "job.yaml").write_text(yaml.safe_dump(tree | {"cluster": {"nodes": 8}}))
    return job


@pytest.mark.parametrize(
    ("steps", "timer", "seconds"),
    [(500, "null", 5000), (500, "auto", 1800), (500, 20, 20), (10**6, "null", 30 * 86400)],
)
def test_script_saves_at_its_own_interval_under_everstep_and_torchrun(job, steps, timer, seconds):
    saves = f"--set=checkpoint.every_steps={steps}", f"--set=checkpoint.every_seconds={timer}"
    found = answer("--cost", "step=10", *saves, job=job)["policies"]
    assert found["megatron-loop"]["checkpoint_interval"] == seconds
    assert found["torchrun"]["checkpoint_interval"] == min(10 * steps, 30 * 86400)


@pytest.mark.parametrize(
    ("option", "label", "words"),
    [
        ("--set=megatron.max_snapshot_overhead=0.0001", "settings", "95 steps apart"),
        ("--set=megatron.max_snapshot_overhead=0.001", "settings", "1 step apart"),
        ("--set=megatron.max_snapshot_overhead=null", "settings", "1 step apart"),
        ("--set=megatron.warm_up=imports", "settings", "compile only when they join"),
        ("--time-limit=4", "scheduler", "everstep gets a single node"),
        ("--set=megatron.recovery=restart", "settings", "needs new processes"),
        ("--set=megatron.cuda_graphs=local", "settings", "without CUDA graphs"),
        ("--set=health.progress_floor_seconds=200", "hang", "203 s"),
        ("--cost=step=320", "hang", "103 s"),
    ],
)
def test_assumptions_follow_the_jobs_settings(job, option, label, words):
    assert words in answer("--cost=step=10", "--rate=0", option, job=job)["assumptions"][label]


def test_calibrated_restart_gets_no_credit_for_reading_ahead(job, tmp_path):
    (report := tmp_path / "verify.json").write_text('{"costs": {"restart": 100}}')
    assert answer(job=job)["assumptions"]["read_ahead"].startswith("44.5 s")
    assert answer("--calibrate", report, job=job)["assumptions"]["read_ahead"].startswith("0 s")


def test_rented_cluster_replaces_each_failed_node_in_the_given_time(job):
    found = answer("--repair-hours", 2, "--spares", 0, "--days", 3000, job=job)
    waiting = 8 * 3.79 / 1000 * 0.85 * 2 / 24
    assert found["policies"]["torchrun"]["lost"]["waiting"] == pytest.approx(waiting, rel=0.2)
    assert found["assumptions"]["source"].endswith("GPUs; every repair takes 2 h")


def test_setting_and_option_both_let_a_slurm_job_requeue_to_grow(job):
    slurm = "--time-limit=168", "--repair-hours=1", "--spares=0", "--days=300"
    slurm += ("--set=slurm.replace_nodes=false",)
    plain, by_option, by_setting = (
        answer(*slurm, *more, job=job)["policies"]["megatron-loop"]["lost"]
        for more in ([], ["--requeue-to-grow"], ["--set=slurm.requeue_to_grow=true"])
    )
    assert by_option == by_setting
    assert by_option["degraded"] < plain["degraded"] / 10
    pause = 68 + 30 + 287 + 8.6 - 44.5  # the save, requeue, restart, own start and read-ahead
    assert plain["limit"] == pytest.approx(pause / (168 * 3600), rel=0.05)


def test_job_rolls_back_only_without_snapshots(job):
    options = "--failures", "ntp-paper", "--rate", 50
    found = answer(*options, job=job)["policies"]
    assert found["megatron-loop"]["rollbacks"] == 0 < found["megatron-loop"]["interruptions"]
    bare = answer(*options, "--set", "megatron.snapshots=false", job=job)["policies"]
    assert bare["megatron-loop"]["rollbacks"] > 0


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--failures llama", "a trace file, or one of llama3, meta-32k, ntp-paper"),
        ("--failures .", "Is a directory"),
        ("--rate -1", "--rate -1 must be 0 or more"),
        ("--rate nan", "--rate nan must be 0 or more"),
        ("--rate 1e9", "Lower --days or --rate"),
        ("--rate 1e4 --up-to 131072", "Lower --days or --rate"),
        ("--repair-hours 0", "--repair-hours 0 must be above 0"),
        ("--repair-hours nan", "--repair-hours nan must be above 0"),
        ("--failures . --repair-hours 1", "A trace has its own repair times"),
        ("--time-limit 0", "--time-limit 0 (hours) must be a minute or more"),
        ("--time-limit nan", "--time-limit nan (hours) must be"),
        ("--requeue-to-grow", "Add --time-limit HOURS"),
        ("--job-array", "Add --time-limit HOURS"),
        ("--days 0", "--days 0 must be above 0"),
        ("--interval inf", "--interval inf must be above 0"),
        ("--single-gpu-share 64", "must be from 0 to 0.85, because 15% of these failures"),
        ("--single-gpu-share 0.3 --single-gpu-share 0.9", "0.9 must be from 0 to 0.85"),
        ("--cost restart", "Write a name and a number, such as restart=600"),
        ("--cost reboot=5", "There is no such cost. Use one of step,"),
        ("--cost megatron_ratio=0", "a ratio must be above 0"),
        ("--target nan", "--target nan must be from 0 to 1"),
        ("--price -2", "--price -2 must be 0 or more"),
        ("--domain 36", "must be a multiple of cluster.devices_per_node, which is 8"),
        ("--replay", "Give --failures FILE"),
        ("--plot sizes.txt", "Give a .svg, .png or .pdf file"),
        ("--plot nowhere/sizes.svg", "in a directory that exists"),
        ("--verify 5 --json", "Remove --plot and --json"),
        ("--verify 5 --set cluster.device_memory_bytes=1000000000", "The job does not fit"),
        ("--calibrate nowhere", "nowhere"),
        ("--set cluster.nodes=100", "Set cluster.nodes to 258"),
        ("--set cluster.device_memory_bytes=1000000000", "The job does not fit"),
    ],
)
def test_bad_input_is_refused_before_the_first_event(options, words, monkeypatch):
    monkeypatch.delattr(Scenario, "draw")
    result = simulate(*options.split())
    assert (result.exit_code, result.stdout) == (2, "")
    assert words in result.stderr
