"""The queries and actions with which an operator inspects and changes a cluster.

Each query or action is a plain `async` function that takes the `Runtime` of a node or of a connection. The
command line and the console both call these functions, so an operation is written only once. Each module
covers one area, such as `locks` or `runs`.

Read `registry.py` first: it explains how to declare a query or an action. `cluster.node_requests` explains
how to send a request to all nodes.
"""
