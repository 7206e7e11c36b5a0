"""The agent, which starts and watches the workers of one node, and holds their snapshots."""
