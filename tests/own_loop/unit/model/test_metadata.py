"""The cache of measured models, and what a run remembers of its model."""

import sys
from unittest.mock import Mock

import pytest
from builders import DEMO

from everstep.elastic.config.differences import differing
from everstep.trainer.config.file import load
from everstep.trainer.model import in_subprocess
from everstep.trainer.own_loop.model import metadata as cache
from everstep.trainer.own_loop.model.resume_invariants import changes, resume_invariants
from tests import measuring

PROVIDER = """
from megatron.core.transformer import TransformerConfig
from sizes import SIZES

def provider():
    print("what a provider prints is no answer", end="")
    return TransformerConfig(**SIZES, hidden_dropout=0, attention_dropout=0)
"""


@pytest.fixture
def asked(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(cache, "_cached_answer", cache._cached_answer.__wrapped__)
    monkeypatch.setattr(in_subprocess, "_ask", Mock(wraps=in_subprocess._ask))
    return in_subprocess._ask


def test_a_provider_is_measured_again_when_a_file_that_it_imports_changes(
    tmp_path, monkeypatch, asked
):
    config = load(DEMO, ["model={provider: 'mine:provider'}"])
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(PROVIDER)
    sizes = "SIZES = dict(num_layers=1, hidden_size=16, num_attention_heads=4{})"
    (tmp_path / "sizes.py").write_text(sizes.format(""))
    asked.side_effect = measuring.in_a_new_process
    before = resume_invariants(config, "")
    assert resume_invariants(config, "") == before and asked.call_count == 1
    (tmp_path / "sizes.py").write_text(sizes.format(", layernorm_epsilon=0.5"))
    changed = changes(before, resume_invariants(config, ""))
    assert changed == {"model.megatron.layernorm_epsilon": (None, "0.5")}
    assert "mine" not in sys.modules


def test_a_cache_that_cannot_be_written_or_is_torn_does_no_harm(tmp_path, asked):
    (tmp_path / "cache").touch()
    first = cache.model_metadata(load(DEMO))
    assert cache.model_metadata(load(DEMO)) == first and asked.call_count == 1
    (entry,) = tmp_path.glob("everstep-models-*/*.json")
    entry.write_bytes(entry.read_bytes()[:100])
    assert cache.model_metadata(load(DEMO)) == first and asked.call_count == 2


def test_fast_paths_may_change_in_a_run_and_other_fields_may_not():
    plain, fast, other = (
        resume_invariants(load(DEMO, overrides), "")
        for overrides in (
            [],
            ["model.megatron.cross_entropy_loss_fusion=true"],
            ["model.megatron.window_size=[4, 0]"],
        )
    )
    assert fast == plain
    assert changes(plain, other) == {"model.megatron.window_size": (None, "[4, 0]")}


def test_hosts_differ_in_a_field_that_only_one_of_them_sets():
    there, here = ({"model": {"megatron": each}} for each in ({}, {"softmax_scale": 1.0}))
    assert dict(differing(there, here)) == {"model.megatron.softmax_scale": (None, 1.0)}
