"""The warm-up of a spare, which runs the script alone while the job trains."""
