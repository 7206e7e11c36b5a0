"""What is no part of a running job. Only the commands in `trainer.cli` import these packages."""
