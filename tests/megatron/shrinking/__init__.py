"""Jobs that continue on fewer replicas, and grow again."""
