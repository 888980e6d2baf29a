"""The settings of a node, and where each comes from."""
