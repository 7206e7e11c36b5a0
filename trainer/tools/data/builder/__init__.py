"""`everstep data build`, which tokenizes text into Megatron's files."""
