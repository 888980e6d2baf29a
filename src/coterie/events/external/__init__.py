"""Topics that belong to other programs, declared with `Topic(at=...)`.

Start with `brokers`, which opens and checks them. `log` adapts a broker's topic to the `Log` interface, so
that publishers and consumers work unchanged. A queue has no offsets, so `queues` first copies its messages
into an internal topic. `consumer_groups` joins Kafka's groups, and `upgrade` adopts private ones.
"""
