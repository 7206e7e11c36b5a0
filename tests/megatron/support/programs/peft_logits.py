"""`peft_logits.py BASE ADAPTERS LOGITS`: writes to errors.json how far the logits of Hugging Face's
model are from those in the file LOGITS, with the adapters and without. It runs on the CPU."""

import json
import sys
from pathlib import Path

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

base, adapters, logits = sys.argv[1:]
tokens, trained = torch.load(logits)
model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
without = model(tokens).logits
adapted = PeftModel.from_pretrained(model, adapters, torch_device="cpu")(tokens).logits
errors = {"with": adapted - trained, "without": without - trained}
Path("errors.json").write_text(json.dumps({k: v.abs().max().item() for k, v in errors.items()}))
