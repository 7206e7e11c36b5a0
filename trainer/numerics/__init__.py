"""What both training loops use to detect loss spikes and to respond to them."""
