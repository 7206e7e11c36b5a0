"""What all other folders use, such as a rank's assignment and the exceptions that end it."""
