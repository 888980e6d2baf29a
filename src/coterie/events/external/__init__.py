"""Topics that belong to other programs, declared with `Topic(at=...)`.

Start with `log`, which adapts a broker's topic to the `Log` interface, so that publishers and consumers work
unchanged. A queue has no offsets, so `queues` first copies its messages into an internal topic.
`native_groups` joins a broker's own consumer group. See docs/decisions 18 (Kafka) and 20 (RabbitMQ).
"""
