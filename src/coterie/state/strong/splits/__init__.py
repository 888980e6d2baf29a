"""Split maps: strong maps that are sharded by key over several databases.

`Router` is a `Store` in front of the main database and the others, so the blocks need not know about splits.
Only programs with a split load this package. Decision 50 explains the design.
"""
