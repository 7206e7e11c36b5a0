"""What the controller does when ranks or storage hang."""
