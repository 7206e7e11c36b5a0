"""Generates tokens from a checkpoint on the CPU, with transformers."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from rich.console import Console
from rich.progress import Progress

from everstep.trainer.tools.weights.trained import Trained
from everstep.trainer.tools.weights.trained_tokens import BOS, EOS, PAD


def in_transformers(trained: Trained) -> Any:
    """Load a model into transformers, in float32. Raises ImportError."""
    transformers, options = _transformers()
    # The default ids of some families lie outside a small vocabulary.
    ids = dict.fromkeys((BOS, EOS, PAD))
    config = transformers.AutoConfig.for_model(**trained.config | ids)
    tensors = trained.hf_tensors(trained.weights, torch.float32)
    return getattr(transformers, config.architectures[0]).from_pretrained(
        None, config=config, state_dict=tensors, **options
    )


def export_in_transformers(folder: Path) -> Any:
    """Load an exported model as `in_transformers` does. No code or pickle of the folder runs."""
    transformers, options = _transformers()
    safe = {"local_files_only": True, "use_safetensors": True, "trust_remote_code": False}
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, **safe, **options)
    # The folder's own settings, such as top_p, would change what the temperature means.
    model.generation_config = transformers.GenerationConfig()
    return model


def _transformers() -> tuple[Any, dict[str, Any]]:
    """Return the library, and the options with which to load a model."""
    try:
        import transformers
    except ImportError:
        raise ImportError(
            "everstep sample needs transformers. Run python -m pip install 'everstep[chat]'."
        ) from None
    # The other implementations lack soft caps and sinks, or need experts of certain widths.
    options = {"dtype": torch.float32, "attn_implementation": "eager"}
    if not transformers.__version__.startswith("4."):
        options["experts_implementation"] = "eager"
    return transformers, options


def continued(
    model: Any, prompt: Sequence[int], ends: list[int], most: int, temperature: float, seed: int
) -> list[int]:
    """Return up to `most` tokens that follow `prompt`, until one of `ends`.

    A `temperature` of 0 decodes greedily.
    """
    torch.manual_seed(seed)
    tokens = torch.tensor([[*prompt]])
    # By default, transformers draws only from the 50 most likely tokens.
    drawing = {"do_sample": True, "temperature": temperature, "top_k": 0} if temperature else {}
    with Progress(console=Console(stderr=True), transient=True) as bar:
        # The streamer gets the prompt first.
        task = bar.add_task("sampling", total=most + 1)
        (text,) = model.generate(
            tokens,
            attention_mask=torch.ones_like(tokens),
            max_new_tokens=most,
            eos_token_id=ends or None,
            pad_token_id=0,  # transformers warns without one, although nothing is padded.
            streamer=SimpleNamespace(put=lambda _: bar.advance(task), end=bar.stop),
            **drawing,
        )
    return [*takewhile(lambda token: token not in ends, text[len(prompt) :].tolist())]
