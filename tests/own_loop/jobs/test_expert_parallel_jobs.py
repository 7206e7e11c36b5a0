"""Real jobs with expert and context parallelism lose workers to real signals."""

import json

import pytest
from families import FAMILIES

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.checkpoint.manifest import PLAIN_FORMAT
from tests.own_loop.jobs.checks import check_comparison, check_like_calm
from tests.support.launcher import ONE_PIECE, SHORT_QUARANTINE, run_job, shape

pytestmark = pytest.mark.chaos

MODEL = {"num_layers": 2, "hidden_size": 16, "num_attention_heads": 4, "num_query_groups": 2}
MODEL |= {"num_moe_experts": 6, "moe_ffn_hidden_size": 8}
TRAIN = ("train.seq_length=13", "train.learning_rate=0.01", "train.decay_steps=40")
JOB = (f"model={json.dumps(MODEL)}", *TRAIN, "train.steps=40", *SHORT_QUARANTINE)
PHASES = ("dispatch", "keys", "forward", "backward", "grad_sync", "vote", "optimizer")


def fault(step, phase, replica, slot=0, stage=0, kind="sigkill", **kwargs):
    target = {"replica": replica, "stage": stage, "slot": slot}
    return {"at_step": step, "phase": phase, "target": target, "kind": kind, **kwargs}


def plans(run):
    return [each for each in run.journal if each["event"] == "plan"]


@pytest.fixture(scope="module")
def calm(tmp_path_factory):
    overrides = [*JOB, *ONE_PIECE, "checkpoint.every_steps=30"]
    run = run_job(tmp_path_factory.mktemp("calm"), overrides=overrides)
    assert run.exit_code == 0, run.output
    return run


@pytest.mark.parametrize(
    "parallel",
    [
        {"replicas": 4, "expert": 4, "context": 2},
        {"replicas": 4, "expert": 2, "context": 2},
        {"tensor": 2, "replicas": 4, "expert": 4, "context": 2},
    ],
    ids=["one_team", "two_teams", "two_teams_at_tp2"],
)
def test_a_kill_in_each_phase_of_a_ep_group_changes_nothing(tmp_path, calm, parallel):
    faults = [
        fault(2 + 5 * turn, phase, turn % 4, heal_at_step=3 + 5 * turn)
        for turn, phase in enumerate(PHASES)
    ]
    run = run_job(tmp_path, faults, [*JOB, *shape(**parallel)])
    check_like_calm(run, calm, tolerance=1e-9, failures=len(PHASES))
    first, *later = plans(run)
    assert not any(each["action"] == "RESTORE" for each in later)
    # The device has taken its experts back.
    assert later[-1]["teams"] == first["teams"] != later[0]["teams"]
    assert later[-1]["moved_elements"] > 0


def test_a_healthy_ep_group_keeps_its_gradients_and_its_groups(tmp_path, calm):
    # Both must hear of the failure before gradient sync, and with NCCL neither waits for the other.
    slow = [fault(3, "forward", replica, kind="slow", args={"seconds": 2.0}) for replica in (0, 1)]
    faults = [fault(3, "dispatch", 3), *slow]
    run = run_job(tmp_path, faults, [*JOB, *shape(replicas=4, expert=2), "train.steps=6"])
    assert run.exit_code == 0 and run.summary["replicas_bitwise_equal"], run.output
    _, plan = plans(run)
    assert (plan["kept_samples"], plan["kept_replicas"], plan["teams"]) == (4, [0, 1], [2, 1])
    for ours, theirs in zip(run.steps, calm.steps, strict=False):
        assert ours["loss"] == pytest.approx(theirs["loss"], abs=1e-9)


@pytest.mark.parametrize(("lost", "dtype"), [(1, "bfloat16"), (2, "float64")])
def test_the_mirror_of_a_ep_group_has_the_bits_of_an_owner_that_dies_after_the_vote(
    tmp_path, lost, dtype
):
    """Spares take the places, so that the layout stays, and with it every bit."""
    job = [*JOB, *shape(replicas=3, expert=3), "train.steps=6", f"train.optimizer_mirrors={lost}"]
    job += [f"train.dtype={dtype}", "model.megatron={moe_grouped_gemm: true}"]
    calm = run_job(tmp_path / "calm", overrides=job)
    spares = [f"cluster.devices_per_node={3 + lost}", f"cluster.spare_devices={lost}"]
    run = run_job(tmp_path / "hit", [fault(3, "optimizer", n) for n in range(lost)], job + spares)
    check_like_calm(run, calm, tolerance=1e-9, failures=lost)
    if lost == 1:
        assert [s["weights_digest"] for s in run.steps] == [s["weights_digest"] for s in calm.steps]


def test_a_ep_group_that_loses_owner_and_mirror_rolls_back_to_a_checkpoint(tmp_path, calm):
    node = {"at_step": 12, "phase": "backward", "target": {"node": 0}, "kind": "sigkill"}
    job = [*JOB, *shape(nodes=2, replicas=4, expert=4), "checkpoint.every_steps=5"]
    # Neighbours in the ring are on different nodes, so a node costs nothing.
    check_like_calm(run_job(tmp_path / "node", [node], job), calm, tolerance=1e-9, failures=2)
    run = run_job(tmp_path / "pair", [fault(12, "optimizer", n) for n in (0, 2)], job)
    assert run.exit_code == 0, run.output
    assert "no surviving worker holds expert blocks" in plans(run)[-1]["reason"]
    check_comparison(run.directory, calm.directory, 1e-9)


def test_a_checkpoint_of_whole_experts_goes_on_in_a_ep_group_and_back(tmp_path, calm):
    job = [*JOB, "checkpoint.every_steps=3", "checkpoint.keep=9"]
    assert run_job(tmp_path, overrides=[*job, *ONE_PIECE, "train.steps=3"]).exit_code == 0
    assert list_checkpoints(str(tmp_path / "run/checkpoints"))[0].manifest.format == PLAIN_FORMAT
    ep_group = run_job(tmp_path, overrides=[*job, *shape(replicas=4, expert=2), "train.steps=6"])
    assert ep_group.exit_code == 0 and ep_group.summary["replicas_bitwise_equal"], ep_group.output
    whole = run_job(tmp_path, overrides=[*job, *ONE_PIECE])
    assert [each["action"] for each in plans(whole)][1:] == ["RESTORE"] * 2, whole.output
    check_comparison(whole.directory, calm.directory, 1e-9)


def test_deepseek_v3_in_a_ep_group_loses_two_workers_and_goes_on_at_another_layout(tmp_path):
    job = [f"model={json.dumps(FAMILIES['deepseek_v3'])}", *TRAIN, "train.steps=20"]
    calm = run_job(tmp_path / "calm", overrides=[*job, *ONE_PIECE])
    job += ["checkpoint.every_steps=8", "checkpoint.keep=9", *SHORT_QUARANTINE]
    grid = shape(nodes=2, tensor=2, pipeline=2, replicas=2, expert=4, sequence_parallel=True)
    faults = [fault(4, "dispatch", 1, 1, 1, heal_at_step=9), fault(13, "backward", 0, 0, 0)]
    run = run_job(tmp_path / "hit", faults, [*job, *grid])
    check_like_calm(run, calm, tolerance=1e-9, failures=2)
    assert run.steps[7]["degrees"] == [[2, 2], [1, 1]]

    other = [*shape(replicas=6, expert=3, expert_atoms=2), "checkpoint.from_step=7"]
    again = run_job(tmp_path / "hit", overrides=[*job, *other])
    assert again.exit_code == 0 and again.summary["replicas_bitwise_equal"], again.output
    assert again.steps[8]["degrees"] == [[1]] * 6
    check_comparison(again.directory, calm.directory, 1e-9)


def test_a_wrong_device_is_found_by_another_ep_group(tmp_path, calm):
    once = fault(4, None, 1, kind="nan_loss")
    always = fault(8, None, 2, kind="nan_loss", args={"persistent": True})
    run = run_job(tmp_path, [once, always], [*JOB, *shape(replicas=4, expert=2, context=2)])
    assert run.exit_code == 0, run.output
    found = [(each["diagnosis"], each["device"]) for each in run.summary["anomalies"]]
    assert found == [("transient", "node0/1"), ("persistent", "node0/2")]
    check_comparison(run.directory, calm.directory, 1e-9)


def test_a_worker_that_hangs_in_a_ep_group_is_named_and_fenced(tmp_path, calm):
    stuck = fault(4, "dispatch", 2, kind="stuck")
    job = [*JOB, *shape(replicas=4, expert=2, context=2), "health.progress_floor_seconds=3"]
    run = run_job(tmp_path, [stuck], job)
    check_like_calm(run, calm, tolerance=1e-9, failures=1)
    assert [each["device"] for each in run.summary["failures"]] == ["node0/2"]
