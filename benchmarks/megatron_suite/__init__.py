"""The training cases of Megatron-LM's functional suite, under `everstep megatron`."""
