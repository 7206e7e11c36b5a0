"""A recovery keeps the flags and data of the job's start, and a rank has the plan's world."""

from argparse import Namespace
from dataclasses import make_dataclass
from unittest.mock import Mock

import pytest

from everstep.elastic.controller.policy import table
from everstep.elastic.protocol.attempts import Response
from everstep.elastic.protocol.snapshots import RankSetup
from everstep.elastic.protocol.updates import Update
from everstep.health.error_causes import ErrorCause
from everstep.trainer.base.errors import classify
from everstep.trainer.base.refusal import MustNotTrain
from everstep.trainer.features.inputs.baseline import Baseline
from everstep.trainer.features.inputs.same_inputs import SameInputs
from everstep.trainer.features.inputs.world import PlannedWorld
from everstep.trainer.hooks import library


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a rank's hooks up to training, and returns the flags and the blend that it ends with."""
    keys = {}
    store = Mock(set=keys.__setitem__, get=keys.__getitem__)
    monkeypatch.chdir(tmp_path)
    for name, content in ("web", "web"), ("code", "cod"), ("copy", "web"):
        (tmp_path / f"{name}.bin").write_text(content)

    def run_script(data="web", *, late=(), as_rank=0, token="first", plan=(), **flags):
        megatron_part = RankSetup(servers={}, buddies={}, **dict(plan))
        assignment = Mock(rank=as_rank, logs=tmp_path, megatron=megatron_part)
        assignment.spec.token = token
        inputs, args = SameInputs(Baseline(assignment, store)), Namespace(world_size=2, **flags)
        monkeypatch.setattr(library.Library, "arguments", lambda _: args)
        inputs.validate(Mock(arguments={"args": args}))
        vars(args).update(late)
        inputs.set_up(Mock())
        args.blend = [data], None
        inputs.build_datasets(Mock(arguments={"self": Mock(config=args)}))
        inputs.train(Mock())
        return args

    return run_script


def test_all_ranks_keep_edited_flags_and_blends_and_the_job_says_so(run, capsys):
    first = run("web", lr=0.1, seed=1, betas=(0.9, 0.95))
    for rank in 0, 1:
        assert run("code", lr=0.2, seed=2, betas=(0.8, 0.95), as_rank=rank) == first
    said = capsys.readouterr().out
    assert "lr is 0.2 instead of 0.1" in said and "['code']" in said and "everstep update" in said


def test_the_fields_of_bridges_sections_are_kept(run):
    section = make_dataclass("Optimizer", ["lr"])
    run(optimizer=section(0.1))
    assert run(optimizer=section(0.2)).optimizer.lr == 0.1


def test_flags_that_only_sound_like_the_plans_are_kept(run):
    kept = ["data_parallel_sharding_strategy", "use_tp_pp_dp_mapping", "grpo_samples_per_iteration"]
    names = [*kept, "data_parallel_size", "dp_rank", "gradient_accumulation_fusion"]
    run(**dict.fromkeys(names, 1))
    args = run(**dict.fromkeys(names, 2))
    assert [name for name in names if getattr(args, name) == 1] == kept


def test_values_that_differ_by_rank_stay(run):
    run(seed=0)
    run(seed=0)
    other = run("code", seed=1, as_rank=1)
    assert (other.seed, other.blend[0]) == (1, ["code"])


def test_log_names_loading_flags_and_copies_of_the_data_may_differ(run, capsys):
    run("web", tensorboard_dir="10:00", wandb_exp_name="a", finetune=True, data_path=["web"])
    args = run("copy", tensorboard_dir="11:00", wandb_exp_name="b", finetune=False, data_path=["c"])
    assert (args.blend[0], args.finetune, capsys.readouterr().out) == (["copy"], False, "")


def test_a_new_start_and_an_update_adopt_edits_but_a_reverted_update_does_not(run):
    update = Update("id", "{}")
    run(lr=1)
    assert run(lr=2, plan={"trial": update}).lr == 2
    assert run(lr=3, plan={"update": update}).lr == 2
    assert run(lr=3).lr == 1
    assert run(lr=4, token="second").lr == 4


def test_rewritten_data_halts_the_job_but_lets_it_save(run, tmp_path):
    run()
    (tmp_path / "web.bin").unlink()
    run()
    (tmp_path / "web.bin").write_text("longer")
    with pytest.raises(MustNotTrain, match=r"web is 6 bytes .* instead of 3 bytes") as raised:
        run()
    cause, text = classify(raised.value)
    error = Mock(text=text, is_refusal=cause is ErrorCause.REFUSAL)
    decision = table._halt_if_refused(Mock(**{"latest.error": error}))
    assert (decision.response, decision.reason) == (Response.HALT, str(raised.value))
    run(plan={"saves_first": True})


def test_an_edited_tokenizer_halts_the_job_but_lets_it_save(run, tmp_path):
    (tmp_path / "merges").write_text("a b")
    run(merge_file="merges")
    run(merge_file="merges")
    (tmp_path / "merges").write_text("b a")
    with pytest.raises(MustNotTrain, match="the checksum of merges is"):
        run(merge_file="merges")
    run(merge_file="merges", plan={"saves_first": True})


def test_a_change_after_validation_halts_unless_the_clock_or_the_plan_explains_it(run, capsys):
    run(late={"lr": 2, "seed": 1})
    run(late={"lr": 2, "seed": 2})
    run(late={"lr": 1, "seed": 1, "world_size": 1})
    assert capsys.readouterr().out.count("WARNING") == 2
    with pytest.raises(MustNotTrain, match="lr is 1 instead of 2"):
        run(late={"lr": 1, "seed": 1})


@pytest.mark.parametrize("name", ["step_lr_rescale_schedule", "muon_momentum", "seq_length"])
def test_any_hyperparameter_that_changes_after_validation_halts(run, name):
    run(late={name: 1, "log_interval": 1})
    run(late={name: 1, "log_interval": 2})
    with pytest.raises(MustNotTrain, match=f"{name} is 2 instead of 1"):
        run(late={name: 2})


def test_a_wrong_world_is_refused_before_its_rendezvous(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "8")
    world, call = PlannedWorld(1, 4), Mock(arguments={"rank": 1})
    world.join(Mock(arguments={"rank": 1, "world_size": 4}))
    world.join(Mock(arguments={"rank": 0, "world_size": 1}))
    with pytest.raises(MustNotTrain, match=r"rank 1 of 8, .* RANK=1 and WORLD_SIZE=4"):
        world.join(call)
    assert not call.called
