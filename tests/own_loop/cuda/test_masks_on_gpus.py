"""Document masks and dropout need nothing on the wrong device, and no wait for the GPU."""

import pytest

from tests.emulator.forking import call
from tests.own_loop.cuda.one_rank import job_with_metadata
from tests.own_loop.cuda.packed import check_documents_are_isolated

pytestmark = pytest.mark.chaos

MODEL = {"num_layers": 2, "hidden_size": 32, "num_attention_heads": 4, "num_query_groups": 2}
MODEL |= {"hidden_dropout": 0.1, "attention_dropout": 0.1, "recompute_granularity": "full"}


def test_documents_are_kept_apart_without_a_host_sync():
    call(check_documents_are_isolated, job_with_metadata(MODEL))
