"""Locates the shards of Megatron-FSDP for snapshots."""
