"""Saves a random model of transformers in ../hf, and its logits of ../tokens.pt in ../logits.pt.

../arguments.json has the arguments of its configuration.
"""

import json
from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM

torch.set_grad_enabled(False)
torch.manual_seed(0)
config = AutoConfig.for_model(**json.loads(Path("../arguments.json").read_text()))
model = AutoModelForCausalLM.from_config(
    config, attn_implementation="eager", experts_implementation="eager"
)
for name, each in model.state_dict().items():
    each.normal_(float("norm" in name), 0.3)
model.save_pretrained("../hf", max_shard_size="50KB")
ids = torch.load("../tokens.pt")
logits = model.eval()(ids[:, :-1], use_cache=False).logits
torch.save(logits, "../logits.pt")
