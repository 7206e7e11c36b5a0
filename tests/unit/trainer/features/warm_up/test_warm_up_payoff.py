"""When pipeline stages warm up at a start, and for how long."""

from types import SimpleNamespace

import pytest

from everstep.trainer.features.warm_up import payoff
from everstep.trainer.features.warm_up.payoff import FirstIterationTimer, Play

USUAL = 10.0


def job(arguments="", setting="script", bridge=False):
    return SimpleNamespace(
        parallel=SimpleNamespace(pipeline=8),
        megatron=SimpleNamespace(warm_up=setting, may_stay=True, modules=(), bridge=bridge),
        script=SimpleNamespace(arguments=arguments.split()),
    )


@pytest.fixture
def start(tmp_path, monkeypatch, capsys):
    """Start a job of eight stages, and return its output and whether the next start warms up."""
    monkeypatch.setattr(payoff.Threads, "submit", lambda _, call, *args: call(*args))

    def start(compiling=None, setting="script", why_cold="", resume_step=100):
        runs = [] if compiling is None else [Play(60 + compiling, USUAL + compiling), Play(30, 10)]
        monkeypatch.setattr(payoff, "plays", runs)
        config = job(setting=setting)
        plan = SimpleNamespace(resume_step=resume_step, start_seconds=0.0)
        timer = FirstIterationTimer(
            SimpleNamespace(
                rank=7,
                world_size=8,
                config=config,
                plan=plan,
                megatron=plan,
                logs=tmp_path,
                why_cold=why_cold,
            )
        )
        for seconds in 200.0, USUAL, 1000.0:
            timer.add(seconds)
        return capsys.readouterr().out, payoff.seconds_at_start(config, tmp_path) > 0

    return start


def test_stages_keep_warming_up_while_they_compile_for_long(start):
    assert start(compiling=25) == ("", True)
    said, warms_up = start(compiling=2)
    assert "saved no time" in said and not warms_up
    assert start() == ("", False)


@pytest.mark.parametrize(("resume_step", "tries_again"), [(0, True), (100, False)])
def test_refusal_is_explained_and_spares_the_next_start(start, resume_step, tries_again):
    said, warms_up = start(why_cold="the script runs curl", resume_step=resume_step)
    assert "because the script runs curl" in said and warms_up == tries_again


def test_job_without_the_setting_neither_warms_up_nor_records(start, tmp_path):
    assert start(setting="model") == ("", False)
    assert not [*tmp_path.iterdir()]


def test_damaged_record_counts_as_none(start, tmp_path):
    (tmp_path / payoff.FILE).write_bytes(b"\0")
    assert start() == ("", True)


@pytest.mark.parametrize(
    ("config", "seconds"),
    [
        (job(), 450),
        (job("--distributed-timeout-minutes 2 --lr 1"), 90),
        (job("--distributed-timeout-minutes=60"), 2700),
        (job("dist.distributed_timeout_minutes=4", bridge=True), 180),
    ],
)
def test_a_warm_up_ends_before_the_waiting_ranks_time_out(tmp_path, config, seconds):
    assert payoff.seconds_at_start(config, tmp_path) == seconds
