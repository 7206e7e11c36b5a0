"""When pipeline stages warm up at the next start, and when a job is told that they could."""

from types import SimpleNamespace

import pytest

from everstep.trainer.megatron_loop.warm_up import payoff
from everstep.trainer.megatron_loop.warm_up.payoff import FirstIterationTimer, Play

USUAL = 10.0


@pytest.fixture
def start(tmp_path, monkeypatch, capsys):
    """Start a job of eight stages, and return its output and whether the next start warms up."""
    monkeypatch.setattr(payoff.Threads, "submit", lambda _, call, *args: call(*args))

    def start(excess, compiling=None, setting="script", why_cold="", resume_step=100):
        runs = [] if compiling is None else [Play(60 + compiling, USUAL + compiling), Play(30, 10)]
        monkeypatch.setattr(payoff, "plays", runs)
        megatron = SimpleNamespace(warm_up=setting, may_stay=True, modules=())
        config = SimpleNamespace(parallel=SimpleNamespace(pipeline=8), megatron=megatron)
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
        for seconds in USUAL + excess, USUAL, 1000.0:
            timer.add(seconds)
        return capsys.readouterr().out, payoff.may_pay(config, tmp_path)

    return start


def test_stages_keep_warming_up_while_they_compile_for_long(start):
    assert start(excess=5, compiling=25) == ("", True)
    said, warms_up = start(excess=5, compiling=2)
    assert "saved no time" in said and not warms_up
    assert start(excess=5 + 8 * 2) == ("", False)
    assert start(excess=5 + 8 * 25) == ("", True)


def test_slow_connections_are_taken_for_compiling_only_until_a_warm_up(start):
    assert start(excess=200)[1]
    assert not start(excess=200, compiling=0)[1]
    assert not start(excess=210)[1]


@pytest.mark.parametrize(("resume_step", "tries_again"), [(0, True), (100, False)])
def test_refusal_is_explained_and_spares_the_next_start(start, resume_step, tries_again):
    said, warms_up = start(excess=200, why_cold="the script runs curl", resume_step=resume_step)
    assert "because the script runs curl" in said and warms_up == tries_again


def test_job_without_the_setting_hears_once_what_it_might_save(start):
    assert start(excess=60, setting="imports") == ("", False)
    said, warms_up = start(excess=200, setting="imports")
    assert "megatron.warm_up=script might save" in said and not warms_up
    assert start(excess=200, setting="imports") == ("", False)


def test_damaged_record_counts_as_none(start, tmp_path):
    (tmp_path / payoff.FILE).write_bytes(b"\0")
    assert start(excess=200) == ("", True)
