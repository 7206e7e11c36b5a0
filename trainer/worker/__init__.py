"""The worker, which starts, keeps and kills the ranks on one GPU. Begin with `supervisor`."""
