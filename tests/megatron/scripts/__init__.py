"""Users' scripts, flags and data loaders, Megatron Bridge, and forks of Megatron."""
