"""An entry that follows from the flags and the layout is no state, unlike a fork's counter."""

import sys
from argparse import Namespace
from types import ModuleType

import pytest

from everstep.trainer.features.snapshots.added_state import audit

FORK = """
import os
import torch

FORMAT = 2
SPIKES = 0
PHASES = []
_AVERAGE = None

class Counts:
    spikes = 0

def get_run_config(): return _CONFIG
def get_average(): return _AVERAGE
def note_spikes(count):
    global SPIKES
    SPIKES = count
def has_spiked():
    if SPIKES:
        return True
    return False
def count_ranks():
    if torch.distributed.is_initialized():
        return torch.distributed.get_world_size()
    return int(os.environ.get("WORLD_SIZE", 1))
def check(saved):
    assert saved == count_ranks(), f"saved by {{saved}} ranks"
def add_ranks(state_dict):
    state_dict["extra"] = count_ranks()
def add_average(state_dict):
    state_dict["extra"] = get_average()

def generate_state_dict(args, model, generator):
    cfg = get_run_config()
    state_dict = {{}}
    {save}
    return state_dict

def load_checkpoint(args, model, state_dict):
    cfg = get_run_config()
    saved = state_dict.get("extra") or {{}}
    {load}
    return 0, 0
"""
COMPARES = "if saved != count_ranks(): print(f'saved by {saved}')"


@pytest.fixture
def fork(tmp_path, monkeypatch):
    def install(save, load):
        (path := tmp_path / "checkpointing.py").write_text(FORK.format(save=save, load=load))
        module = ModuleType(str(path))
        module.__file__ = str(path)
        exec(compile(path.read_text(), path, "exec"), vars(module))
        monkeypatch.setitem(sys.modules, module.__name__, module)
        monkeypatch.setattr(audit, "_checkpointing", lambda: module.__name__)

    return install


def by_code():
    return audit.why_not_by_code(Namespace(save="saved"))


@pytest.mark.parametrize(
    "value",
    [
        "FORMAT",
        "{'ranks': count_ranks(), 'tensor': cfg.model.tensor_size}",
        "cfg.count_replicas() if isinstance(cfg, Counts) else torch.distributed.get_world_size()",
        "f'{args.name.lower()}-{model[0].config.num_layers}'",
        "layout; layout = {}; layout['ranks'] = count_ranks()",
    ],
)
@pytest.mark.parametrize(
    "load", [COMPARES, "check(saved)", "model.load(keeps_rng=saved.get('ranks') == count_ranks())"]
)
def test_an_entry_of_flags_and_layout_is_no_state(fork, value, load):
    fork(f"state_dict['extra'] = {value}", load)
    assert by_code() == audit.why_lacking({"model", "extra"}) == ""


@pytest.mark.parametrize(
    "value",
    [
        "model.average",
        "generator.get_state()",
        "torch.get_rng_state()",
        "get_average()",
        "SPIKES",
        "PHASES",
        "Counts.spikes",
        "has_spiked()",
        "args.average.state_dict()",
        "{'ranks': count_ranks(), 'spikes': SPIKES}",
        "{}; state_dict['extra']['average'] = model.average",
        "{}; state_dict['extra'].update(average=model.average)",
        "layout; layout = {}; layout.update(model.counts)",
        "late\n    late = 0\n    if model.is_late: late = 1",
    ],
)
def test_state_is_found_at_its_initial_value_even_if_the_load_only_compares_it(fork, value):
    fork(f"state_dict['extra'] = {value}", COMPARES)
    assert "an entry 'extra'" in by_code()
    assert "an entry 'extra'" in audit.why_lacking({"model", "extra"})


@pytest.mark.parametrize(
    "load",
    [
        "cfg.phase = saved",
        "if saved: cfg.phase = 1",
        "cfg.other, _ = saved",
        "setattr(cfg, 'phase', int(saved))",
        "cfg.set_phase(phase=saved['phase'])",
        "for it in saved: PHASES.append(it)",
        "note_spikes(saved)",
        "return 0, 0, saved",
    ],
)
def test_a_setting_that_the_load_restores_is_state(fork, load):
    fork("state_dict['extra'] = cfg.phase", load)
    assert "an entry 'extra'" in by_code()


@pytest.mark.parametrize(("helper", "is_state"), [("add_ranks", False), ("add_average", True)])
def test_an_entry_of_a_helper_is_judged_by_its_code(fork, helper, is_state):
    fork(f"{helper}(state_dict)", COMPARES)
    assert bool(audit.why_lacking({"model", "extra"})) == is_state


def test_a_patched_world_size_is_still_the_layout(fork, monkeypatch):
    monkeypatch.setattr("torch.distributed.get_world_size", [2].pop)
    fork("state_dict['extra'] = count_ranks()", COMPARES)
    assert by_code() == ""


def test_an_entry_that_no_source_shows_is_state(fork):
    fork("state_dict['extra'] = FORMAT", COMPARES)
    assert "an entry 'other'" in audit.why_lacking({"extra", "other"})
