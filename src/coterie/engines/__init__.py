"""Engines for Redis, etcd, Kafka, RabbitMQ, ZooKeeper, Consul, Spanner and Cassandra.

The memory, SQLite and PostgreSQL engines are part of the core. Not every engine here implements every port:
Kafka provides only a Log, Cassandra only the rows of large maps, and RabbitMQ only external topics.

Each engine's package exports an `EngineDescriptor` named `ENGINE`, which is registered as an entry point in
the group `coterie.engines`. The descriptor refers to the implementation by strings, so a driver is imported
only when its engine is used.

`api` has the contract of an engine, also for engines outside this package.

Start with an engine's `__init__.py` and follow the references in its descriptor. The `records` package is the
Store implementation that ZooKeeper, Consul and Spanner share.
"""
