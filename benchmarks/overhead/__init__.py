"""The failure-free overhead of everstep's loop, compared with megatron-core's training step."""
