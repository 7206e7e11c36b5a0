"""Keeps TensorBoard, W&B and MLflow in one run across recoveries, and measures the GPU's use."""
