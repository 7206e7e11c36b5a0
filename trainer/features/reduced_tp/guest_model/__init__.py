"""The hooks that pad a guest's model, run its loop, and add its results to the others'."""
