"""Assigns partitions to nodes. Topics and actors use this to spread their work over the cluster.

A plan in the Store says which member should own each partition, and a separate owner entry says which member
does. Only the owner entry fences writes. So a plan can change at any time, and a partition still never has
two nodes that can write.

Read `groups` first. `planning` computes balanced plans, and `keys` describes the layout in the Store.
"""
