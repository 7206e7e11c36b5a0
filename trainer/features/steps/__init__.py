"""Follows the steps of Megatron's loop, skips those that a plan leaves out, and reports them."""
