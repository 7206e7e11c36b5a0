"""What the controller does about NaNs, loss spikes and wrong results."""
