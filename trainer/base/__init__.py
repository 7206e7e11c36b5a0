"""What all code of a worker and a rank uses, such as the assignment and the exceptions."""
