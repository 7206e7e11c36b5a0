"""Fits the features to multimodal (MIMO) models, whose modules have their own layouts."""
