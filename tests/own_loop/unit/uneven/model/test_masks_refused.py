"""Models in which document masks or dropout could not be right are refused before a job starts."""

import pytest
from data_sets import write_set
from families import FAMILIES, OTHERS

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.measure import measure
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.model import fit
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of

TRAIN = {"steps": 4, "global_batch_size": 2, "micro_batch_size": 1, "seq_length": 12}
OWN_CORE = {"provider": "providers:own_core"}


@pytest.fixture
def validation_errors(tmp_path, monkeypatch):
    def of(model, **train):
        data = {"kind": "megatron", "path": write_set(tmp_path / "set", [range(50)])}
        config = RunConfig.model_validate({"model": model, "data": data, "train": TRAIN | train})
        return "\n".join(fit.validation_errors(config, measure(definition_of(request_of(config)))))

    # It would measure the model again, in a process of its own.
    monkeypatch.setattr(fit, "expert_blocks", lambda _: 1)
    return of


@pytest.mark.parametrize(
    ("model", "name"), [(FAMILIES["own_module"], "Mixer"), (OWN_CORE, "OwnCore")]
)
def test_a_mixer_of_the_users_cannot_keep_documents_apart(validation_errors, model, name):
    found = validation_errors(model, document_masking=True)
    assert "train.document_masking: Masking between documents works only" in found
    assert f"the model has {name}. Set it to false" in found


def test_a_core_of_the_users_has_no_attention_dropout(validation_errors):
    with pytest.raises(ModelRefused, match="layer 1 has OwnCore as its core_attention"):
        validation_errors(OWN_CORE | {"megatron": {"attention_dropout": 0.1}})


def test_a_stage_cannot_change_the_base_of_learned_positions(validation_errors):
    found = validation_errors(OTHERS["gpt_2"], stages=[{"from_step": 2, "rotary_base": 500}])
    assert "stage 1: The stage sets rotary_base, but the model has no rotary embedding" in found
