"""Eventual and causal maps: every replica takes writes, also when it is alone, and all replicas converge.

From the disk up: `journal` and `storage` keep each `log` durable, `roster` says which node replicates what,
`peers` and `contacts` know how the others are doing, `sync` sends them what they lack, `access` routes an
operation to a replica, and `maps` is what programs use. `block` puts them together.
"""
