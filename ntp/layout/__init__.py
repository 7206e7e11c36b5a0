"""Which rank owns which shard, as plain data. Plans and checkpoints are described in its terms."""
