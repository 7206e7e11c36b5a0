"""What a script sets in Megatron's config container counts like a flag."""

import pytest

from tests.gpu.stock_megatron.oracle import FOCAL
from tests.megatron.support import guests
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job

pytestmark = pytest.mark.chaos


def script_with(folder, *statements, base=FOCAL):
    """Write a script that runs `statements` on `config` and `args` just before it trains."""
    script = folder / "train.py"
    script.write_text(f"""
import os, runpy, megatron.training

def pretrain(config, *more, plain=megatron.training.pretrain, **kwargs):
    args = megatron.training.get_args()
    {"; ".join(statements)}
    plain(config, *more, **kwargs)

megatron.training.pretrain = pretrain
runpy.run_path({str(base)!r}, run_name="__main__")
""")
    return script


def test_a_recovery_loads_the_full_state_whatever_the_container_says(stock, tmp_path):
    script = script_with(
        tmp_path,
        "vars(config.checkpoint).update(load=None, load_optim=False, save_rng=False)",
        "vars(config.checkpoint).update(save='saved', save_interval=2, finetune=True)",
        # This stands for a file that is edited while the job runs.
        "config.model.transformer.layernorm_epsilon = 0.5 if os.path.isdir('saved/iter_0000002') "
        "else 0.1",
        "del args.tensorboard_log_interval, args.exit_interval",
    )
    job = run_job(
        tmp_path,
        *TINY,
        gpus=1,
        script=script,
        faults=[kill(3, "backward", heal_at_step=0)],
        settings=["megatron.snapshots=false"],
    )
    check_same_bits(job, stock(*TINY, "--norm-epsilon 0.1", ranks=1))
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"


def test_a_loss_that_the_container_chooses_rules_out_fewer_replicas(tmp_path):
    choice = "config.model.transformer.moe_router_load_balancing_type = 'global_aux_loss'"
    script = script_with(tmp_path, choice)
    experts = "--num-experts 4 --disable-bias-linear"
    said = run_job(tmp_path, *TINY, experts, script=script, options="--dry-run").run.output
    assert "protection: snapshots" in said and "global_aux_loss needs" in said


def test_the_dry_run_promises_no_guests_for_sizes_that_only_the_container_has(tmp_path):
    sizes = "config.model.transformer.ffn_hidden_size = 48", "config.train.global_batch_size = None"
    script = script_with(tmp_path, *sizes)
    flags = *TINY, "--tensor-model-parallel-size 2"
    said = run_job(tmp_path, *flags, gpus=4, script=script, options="--dry-run").run.output
    assert "protection: fewer replicas" in said and "pass them as flags" in said


def test_a_guest_overrides_what_the_container_says_about_saves_and_overlap(stock, tmp_path):
    script = script_with(
        tmp_path,
        "vars(config.checkpoint).update(save='saved', load='saved', save_interval=1)",
        "config.ddp.overlap_grad_reduce = True",
        base=guests.SCRIPT,
    )
    flags = f"{guests.FLAGS} --tensor-model-parallel-size 2 --train-iters 4"
    job = guests.run_with_guests(
        tmp_path, flags, gpus=4, script=script, faults=[kill(2, "backward")]
    )
    assert guests.degrees(job) == [[2, 2], [1, 2]], job.run.output
    guests.check_like_stock(
        job, stock(flags, ranks=4, script=guests.SCRIPT, transformer_engine=True)
    )
