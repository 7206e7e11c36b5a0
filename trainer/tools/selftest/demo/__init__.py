"""`everstep demo`, which runs a small job through failures."""
