"""The tags of all point-to-point messages.

Gloo matches a send with a receive by peer and tag, so two kinds of messages that share a process
group need different tags.
"""

RESHARD = 1
"""Parameters and optimizer state that move to another rank after a failure."""
GUEST_GRADIENTS = 2
"""Gradients that a reduced-TP replica sends to the ranks that hold the optimizer state."""
GRADIENT_SUMS = 3
"""Summed gradients for the ranks that update parameters but took no part in the all-reduce."""
ALL_REDUCE_INPUT = 4
"""One rank's contribution to an all-reduce that is built from point-to-point messages."""
ALL_REDUCE_RESULT = 5
"""The sum that such an all-reduce returns to its ranks."""
GUEST_PARAMETERS = 6
"""Updated parameters for a replica that has no optimizer state."""
REDUCE_SCATTER = 7
ALL_GATHER = 8

# Pipeline messages have a process group of their own, so they may reuse a tag.
PIPELINE_FORWARD = 8
"""Activations for the next pipeline stage."""
PIPELINE_BACKWARD = 9
"""Gradients for the previous pipeline stage."""
TIED_EMBEDDINGS = 10
"""The gradients of tied embeddings, between the first and the last pipeline stage."""
PER_MICROBATCH_ORDER = 16
"""The number of tags that a pipeline-parallel group reserves for each ordering of microbatches."""

CONTEXT_PARALLEL = 11
"""Attention keys and values, and their gradients, between context-parallel ranks."""
EXPERT_DISPATCH = 12
"""The tokens that the router sends to experts on other ranks, and the experts' outputs."""

SENTINEL_OFFSET = 1 << 17
"""The offset from a tag to that of the one-byte message that `SentinelExchange` sends after the
data to detect a lost peer. All tags above must be smaller."""
ACKED_SENTINEL_OFFSET = 1 << 18
"""The offset from a tag to that of the one-byte message that `AckedExchange` sends after the
data."""
ACK_OFFSET = 1 << 19
"""The offset from a tag to that of the receiver's acknowledgment in an `AckedExchange`."""
STAR = 1 << 20
"""The first tag of `star_all_reduce`, which uses all larger tags too."""
