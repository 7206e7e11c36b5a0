"""How a snapshot is laid out, checksummed and read. Nothing here imports Megatron."""
