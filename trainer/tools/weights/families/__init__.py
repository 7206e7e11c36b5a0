"""The model families whose weights can be imported and exported. Begin with `table`."""
