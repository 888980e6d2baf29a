"""The parts of a node that serve operators: its metrics, its HTTP listeners and its reporting blocks.

`Node.start` imports this package, so a process that runs no node never loads it.
"""
