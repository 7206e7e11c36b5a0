"""How training state is laid out, converted and checksummed. Nothing here imports Megatron."""
