"""Multi-token prediction (MTP; DeepSeek-V3, section 2.2), with megatron-core's names and loss.

Layer k combines the previous hidden state with the embedding of the token k positions ahead, and
predicts the token after that one. megatron-core's own block is not used, because it shards its
projection evenly and treats padding as tokens. In a packed sequence, no prediction reaches into the
next document.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as functional
from torch import Tensor, nn

from everstep.ntp.uneven.model.dropout import DropoutSite, hidden_dropout
from everstep.ntp.uneven.model.latent import WholeLinear
from everstep.ntp.uneven.model.megatron_layers import Norm
from everstep.ntp.uneven.model.slot import Slot


class MultiTokenPrediction(nn.Module):
    """The MTP block, which predicts one more token with each of the transformer `layers`."""

    def __init__(
        self, config: Any, layers: list[nn.Module], embedding: nn.Module, slot: Slot
    ) -> None:
        super().__init__()
        self._config, self._slot = config, slot
        hidden = config.hidden_size

        def norm() -> Any:
            return Norm(config, hidden, config.layernorm_epsilon)

        self._factor = config.mtp_loss_scaling_factor / len(layers)
        by_main_tokens = getattr(config, "mtp_normalize_loss_by_main_tokens", False)
        self._is_weighed = getattr(config, "fixed_microbatches", False) and not by_main_tokens
        self.embedding = embedding
        self.layers: Any = nn.ModuleList(
            nn.ModuleDict(
                {
                    "enorm": norm(),
                    "hnorm": norm(),
                    "eh_proj": WholeLinear(2 * hidden, hidden, config=config),
                    "mtp_model_layer": layer,
                    "final_layernorm": norm(),
                }
            )
            for layer in layers
        )

    def forward(
        self,
        hidden: Tensor,
        tokens: Tensor,
        labels: Tensor,
        mask: Tensor,
        rotary: Any,
        losses: Callable[[Tensor, Tensor], Tensor],
        own: Callable[[Tensor], Tensor],
    ) -> Tensor:
        """Return the sum of the MTP losses.

        `hidden` is the decoder's output for `tokens` [batch, sequence] with the `rotary` embedding.
        `mask` weights the labels. `losses` computes per-token losses, without padding, from hidden
        states and labels. `own` selects the positions of `hidden` from a whole sequence.
        """
        sums, main_tokens = [], mask.sum()
        config, packing = self._config, self._slot.sequences.packing
        # Whether the next token is in the same document.
        same_document = functional.pad(packing.positions[:, 1:], (0, 1)) > 0 if packing else None
        for number, layer in enumerate(self.layers, config.num_layers):
            tokens, labels, mask = (
                functional.pad(t[:, 1:], (0, 1)) for t in (tokens, labels, mask)
            )
            if same_document is not None:
                tokens, mask = tokens * same_document, mask * same_document
            embedded = self.embedding(own(tokens), None)
            embedded = hidden_dropout(
                self._slot, config, DropoutSite.EMBEDDING.of(number), embedded
            )
            both = [layer.enorm(embedded), layer.hnorm(hidden)]
            hidden, _ = layer.eh_proj(torch.cat(both, dim=-1))
            hidden, _ = layer.mtp_model_layer(hidden, rotary_pos_emb=rotary)
            hidden = layer.final_layernorm(hidden)
            token_losses = losses(hidden, own(labels))
            sums.append((token_losses * own(mask)[:, : token_losses.shape[1]]).sum())
            if self._is_weighed:
                # As in Megatron, a later layer's fewer tokens weigh as much as the main tokens.
                sums[-1] = sums[-1] * main_tokens / mask.sum().clamp(min=1)
        total: Tensor = torch.stack(sums).sum() * self._factor
        return total
