"""The part of a node that executes runs."""
