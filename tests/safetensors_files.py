"""Reads a Hugging Face model's weights without everstep."""

from safetensors.torch import load_file


def weights_in(folder):
    tensors = {k: v for file in folder.glob("*.safetensors") for k, v in load_file(file).items()}
    assert tensors, f"{folder} has no weights"
    return tensors
