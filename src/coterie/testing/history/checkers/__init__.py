"""The history checkers: one module for each consistency model, plus the algorithms that they share.

`common` has the shared helpers, `search` the general search for a linearization, and `graph` the search for
dependency cycles. `coterie.testing.history.registry` maps model names to checkers.
"""
