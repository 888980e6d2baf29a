"""What an operator can ask of a cluster and do to it. The command line and the console both call this.

Each module covers one area. Its queries and actions are plain `async` functions that take a `Runtime`, of a
node or of a connection. `registry` says how to declare one, and `kernel.node_requests` how to ask all nodes.
"""
