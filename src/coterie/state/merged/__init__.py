"""Eventual and causal maps: every replica takes writes, also when it is alone, and all replicas converge.

From the disk up: `journal` and `storage` keep each `log` durable, `roster` says which node replicates what,
`sync` sends peers what they lack, `access` routes an operation to a replica, and `maps` is what programs use.
"""
