"""The hooks in Megatron's saves and loads, and in the processes that write its saves."""
