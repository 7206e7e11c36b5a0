"""Jobs that lose a rank, a node, a link, etcd or their storage, and recover."""
