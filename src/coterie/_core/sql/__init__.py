"""The application's SQL tables: steps that commit in the application's database, and an outbox there.

An `SqlStep` commits exactly once, because the record of the step is a row in the step's own transaction. The
transactional outbox works in the other direction: a start, an event or a signal is inserted as a row in the
caller's transaction, and a relay later moves that row to the engine.

In both cases Coterie's bookkeeping shares a transaction with the application's changes, so neither needs
two-phase commit or a particular engine.

Start with `tables.py`, the API that applications use. Then read `steps.py` for steps, and `relay.py` for the
outbox.
"""
