"""The effects of a lost GPU, as `everstep plan` and a dry run show them."""

import pytest
import yaml
from builders import devices_of
from megatron_stage import shape_of
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.config.file import load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.flags import Flags, job_settings
from everstep.trainer.launch.reading.script_job_file import dry_run_notes
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.model.obstacles import obstacles_of
from everstep.trainer.views.plan_formatting import after_a_loss

MODEL = {"hidden": 1000, "ffn": 1000, "heads": 2, "query_groups": 2, "optimizer_instances": 1}
GUESTS = {"degrees": [1, 2], "model": MODEL}
WORTH_A_GUEST = "megatron.network_gbps=1e12", "train.global_batch_size=28"
WITH_A_GUEST = [f"--set={setting}" for setting in WORTH_A_GUEST]


@pytest.fixture
def plan(tmp_path):
    """`everstep plan` for four replicas at TP2 on two nodes; returns exit code and text."""

    def run(*options, **megatron):
        (script := tmp_path / "pretrain.py").touch()
        settings = {
            "script": {"world_size": 8},
            "parallel": {"tensor": 2, "pipeline": 1, "replicas": 4},
            "megatron": megatron,
            "train": {"steps": 9, "global_batch_size": 12, "micro_batch_size": 1, "seq_length": 8},
            "checkpoint": {"location": str(tmp_path / "save"), "every_steps": 3},
        }
        tree = job_settings(Script(str(script), (), 8), Flags(settings, [], (), ()))
        (job := tmp_path / "job.yaml").write_text(yaml.safe_dump(tree | {"cluster": {"nodes": 2}}))
        result = CliRunner().invoke(app, ["plan", str(job), *options], env={"COLUMNS": "300"})
        return result.exit_code, " ".join(result.output.split())

    return run


def test_the_loss_of_a_gpu_and_of_a_node_are_shown_with_their_throughput(plan):
    code, text = plan()
    assert code == 0, text
    same = "replicas and the same global batch"
    assert f"if a GPU is lost the job continues with 3 of 4 {same}, at 75% of its" in text
    assert f"if a node is lost the job continues with 2 of 4 {same}, at 50% of its" in text
    assert "if a node and its buddy are lost the job resumes from Megatron's latest" in text


def test_a_guest_is_shown_beside_the_dropped_replica_with_its_memory(plan):
    code, text = plan(*WITH_A_GUEST, guests=GUESTS)
    assert code == 0, text
    assert (
        "with 3 of 4 replicas at full TP, 1 guest at TP1 and the same global batch, at 87% of its "
        "throughput (70% without guests) A guest is a replica at reduced TP. a GPU of a full "
        "replica then holds 14.7 MB instead of 11.0 MB, and a GPU of a guest holds 284 MB"
    ) in text


@pytest.mark.parametrize("options", [(), ("--fail", "1.0"), ("--lose", "3")])
def test_plan_warns_that_a_guest_may_not_fit(plan, options):
    code, text = plan(*WITH_A_GUEST, *options, guests=GUESTS)
    assert code == 0, text
    assert "WARNING: A guest may not fit its GPUs" in text and "GB in a guest." in text


@pytest.mark.parametrize(
    ("options", "most"),
    [(("--fail", "1.0"), "6.7"), (("--fail=0.0", "--fail=1.0", "--fail=2.0"), "6.0")],
)
def test_plan_shows_the_host_memory_of_a_node_before_and_after_the_failure(plan, options, most):
    text = plan(*options, state_bytes=2 << 30)[1]
    assert "host memory Each node needs at least 5.0 GiB of host memory" in text
    assert f"grows to {most} GiB. This machine" in text


def test_plan_gives_no_figure_for_a_model_of_unknown_size(plan):
    text = plan()[1]
    assert "cannot estimate the host memory" in text and "This machine" not in text


def test_a_job_without_snapshots_needs_no_host_memory_for_them(plan):
    assert "Each node needs" not in plan(state_bytes=1 << 30, snapshots=False)[1]


def test_the_dry_run_and_plan_say_the_same_about_memory(plan, tmp_path):
    text = plan(*WITH_A_GUEST, "--fail", "0.0", state_bytes=1 << 30, guests=GUESTS)[1]
    *_, warning, need = dry_run_notes(load(tmp_path / "job.yaml", WORTH_A_GUEST))
    assert warning.startswith("WARNING: A guest may not fit") and warning in text
    assert need.startswith("Each node needs") and need in text


@pytest.mark.parametrize(
    ("megatron", "why"),
    [
        ({}, "the job file has no megatron.guests.degrees"),
        ({"why_not": {"guests": "--qk-clip is set"}}, "--qk-clip is set"),
        ({"guests": {"degrees": [1]}, "damaged_replicas": "drop"}, "megatron.damaged_replicas is"),
    ],
)
def test_a_job_without_guests_says_why(plan, megatron, why):
    assert f"at 75% of its throughput. Reduced TP is not used: {why}" in plan(**megatron)[1]


def test_a_job_that_cannot_shrink_says_why_and_how_long_it_waits(plan):
    code, text = plan(
        "--fail", "node1/0", why_not={"fewer_replicas": "its data loader is external"}
    )
    assert code == 3, text
    assert "the job saves and waits: the job needs 8 GPUs and has 7" in text
    assert "loader is external if no GPU returns the job ends as saved after 10 min" in text


def test_random_losses_are_counted_by_their_result(plan):
    assert "without 3 random GPUs the job continues with 2 of 4" in plan("--lose", "3")[1]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--lose 1 --fail 0.0", "--lose cannot be combined with --fail"),
        ("--lose 8", "The job trains on only 8 GPUs"),
        ("--fail 4.0", "The replicas are 0..3"),
        ("--fail node2/0", "This device does not exist"),
        ("--fail first", "Write the failure as REPLICA.SLOT"),
    ],
)
def test_impossible_losses_are_refused(plan, options, words):
    code, text = plan(*options.split())
    assert code == 2
    assert words in text


@pytest.mark.parametrize(
    ("spares", "saves", "words"),
    [(1, True, "spares take"), (0, True, "saves and waits"), (0, False, "without --save")],
)
def test_the_sentence_for_a_dry_run(spares, saves, words):
    shape = shape_of(fewest_replicas=3)
    assert words in after_a_loss(shape, devices_of(shape, spares=spares), saves)


@pytest.mark.parametrize(("tensor", "neighbors", "spares"), [(1, 0, 1), (4, 0, 4), (2, 8, 8)])
def test_a_job_with_one_expert_parallel_group_names_the_spares_that_the_planner_needs(
    tensor, neighbors, spares
):
    replicas = 16 // tensor
    settings = {
        "script": {"world_size": 16},
        "parallel": {"tensor": tensor, "pipeline": 1, "replicas": replicas},
        "megatron": {"replicas_together": replicas, "neighbors": neighbors},
        "train": {"steps": 9, "global_batch_size": 16, "micro_batch_size": 1, "seq_length": 8},
        "checkpoint": {"every_seconds": None},
    }
    tree = job_settings(Script(__file__, (), 16), Flags(settings, [], (), ()))
    config = RunConfig.model_validate(tree | {"cluster": {"nodes": 3, "spare_devices": 8}})
    assert f"a lost GPU needs {spares} spare GPU" in str(obstacles_of(config).protection)
    shape, devices = job_shape(config), cluster_devices(config)
    assert "continues at full speed" in after_a_loss(shape, devices[: 16 + spares])
    assert "waits" in after_a_loss(shape, devices[: 15 + spares])
