"""`read_exports.py FOLDER...` compares each export's logits in transformers with FOLDER.pt.

The script prints JSON. It does not import everstep, so it runs with any version of transformers.
"""

import json
import sys

import torch
import transformers


def logits_error(folder):
    """The largest difference in float32."""
    # The other implementations lack soft caps and sinks, or need wider experts.
    eager = {"attn_implementation": "eager"}
    if not transformers.__version__.startswith("4."):
        eager["experts_implementation"] = "eager"
    model, loaded = transformers.AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, output_loading_info=True, **eager
    )
    assert not any(loaded.values()), (folder, loaded)
    # vLLM chooses its class by this key.
    assert model.config.architectures == [type(model).__name__], folder
    tokens, wanted = torch.load(f"{folder}.pt")
    with torch.no_grad():
        return float((model(tokens, use_cache=False).logits - wanted).abs().max())


if __name__ == "__main__":
    errors = {folder: logits_error(folder) for folder in sys.argv[1:]}
    print(json.dumps([transformers.__version__, errors]))
