"""Reports each committed step once: to the controller, TensorBoard and W&B."""
