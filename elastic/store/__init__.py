"""The key-value store: etcd, or one in the launcher's memory."""
