"""The hooks in the loggers of Megatron-LM and Megatron Bridge."""
