"""Loads each given model in transformers, and prints its loss on a part of the training text."""

import sys
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

for name in sys.argv[1:]:
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(name)
    ids = tokenizer(topics["assignment"], return_tensors="pt").input_ids[:, :128]
    print(f"{name} has a loss of {model(ids, labels=ids).loss.item():.3f}")
