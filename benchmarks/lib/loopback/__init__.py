"""A job of synthetic nodes on loopback, with the real leader, etcd and votes."""
