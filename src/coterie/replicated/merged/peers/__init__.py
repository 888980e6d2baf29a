"""Direct communication with the replicas of other nodes.

Start with `messenger`, which carries all requests, including those of clients. While the engine is
unreachable, `gossip` uses it to exchange Log records and undelivered changes.
"""
