"""Hugging Face's side of a test, on the CPU.

`transformers_model.py FOLDER make` gives the config.json in FOLDER random weights.
`transformers_model.py FOLDER TOKENS...` writes the logits of the model in FOLDER to logits.pt.
"""

import sys

import torch
from transformers import AutoConfig, AutoModelForCausalLM

folder, *given = sys.argv[1:]
torch.set_grad_enabled(False)
torch.manual_seed(0)
if given == ["make"]:
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder))
    for name, each in model.state_dict().items():
        each.normal_(float("norm" in name), 0.2)
    model.save_pretrained(folder)
else:
    model, found = AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, experts_implementation="eager", output_loading_info=True
    )
    assert not any(found.values()), found
    torch.save(model(torch.tensor([[*map(int, given)]])).logits[0], "logits.pt")
