"""What the launcher and the commands do for a job on Megatron's loop."""
