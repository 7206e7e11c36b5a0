"""``everstep verify``, which compares a script under torchrun and through recoveries."""
