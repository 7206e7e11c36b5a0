"""Snapshots refuse the weights and the flags with which a restore would be wrong."""

from argparse import Namespace

import pytest
import torch

from everstep.trainer.features.snapshots.shards.state_entries import StateUnsupported
from everstep.trainer.features.snapshots.training_state.fp8_tensors import of_weight
from everstep.trainer.features.snapshots.training_state.limits import why_no_snapshots


def test_a_weight_of_an_unknown_tensor_type_is_refused():
    class Int4Tensor(torch.Tensor):
        pass

    with pytest.raises(StateUnsupported, match="the weight fc1 is a Int4Tensor"):
        of_weight("fc1", torch.nn.Parameter(torch.ones(2).as_subclass(Int4Tensor)))


def test_a_subclass_of_parameter_is_saved_as_it_is():
    class Tagged(torch.nn.Parameter):
        pass

    weight = Tagged(torch.ones(2))
    assert of_weight("fc1", weight)["weight"] is weight


@pytest.mark.parametrize("flags", ["chunked_optimizer_state_offload", "qk_clip fp8_param_gather"])
def test_flags_that_rule_out_snapshots_are_named(flags):
    args = Namespace(**dict.fromkeys(flags.split(), True))
    assert why_no_snapshots(args).startswith("--" + flags.split()[0].replace("_", "-"))
