"""Measurements of one Megatron script under everstep, torchrun and ft_launcher."""
