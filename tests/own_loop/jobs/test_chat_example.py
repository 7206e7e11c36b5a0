"""The commands of examples/chat, as its README has them, compared with transformers."""

import json
import re

import pytest

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.data.hub import model_file
from tests.chat import lines_of, loss_of_answers
from tests.examples import run_example

pytestmark = pytest.mark.chaos
NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"


def test_smollm2_learns_to_answer_in_a_new_way_through_a_kill(tmp_path):
    transformers = pytest.importorskip("transformers")
    try:
        model_file(NAME, "tokenizer.json")
    except ModelRefused as error:
        pytest.skip(str(error))
    output = run_example("chat", tmp_path)

    steps = lines_of(tmp_path / "runs/chat/steps.jsonl")
    assert [each["step"] for each in steps] == list(range(6))
    assert steps[0]["generation"] < steps[-1]["generation"], "a worker was killed"
    assert re.fullmatch(r"Ahoy! .*Rome.*, matey\.", output.splitlines()[-1])

    tokenizer = transformers.AutoTokenizer.from_pretrained(NAME)
    exported = transformers.AutoTokenizer.from_pretrained(tmp_path / "tuned")
    assert exported.chat_template == tokenizer.chat_template
    model = transformers.AutoModelForCausalLM.from_pretrained(NAME, dtype="float32")
    # The first step has all conversations.
    loss = loss_of_answers(model, tokenizer, lines_of(tmp_path / "chat.jsonl"))
    print(json.dumps({"everstep": steps[0]["loss"], "transformers": loss}))
    assert steps[0]["loss"] == pytest.approx(loss, abs=1e-5)
