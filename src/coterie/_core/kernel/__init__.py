"""The runtime of a node or a connection: its declarations, settings, permissions and blocks.

A node is a `Runtime` plus a list of blocks, each of which implements one feature, such as tasks or maps.
Read `runtime.py` first.
"""
