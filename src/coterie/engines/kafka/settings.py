"""The settings of librdkafka that Coterie's guarantees depend on. An application may change all others.

Source: https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md
"""

from collections.abc import Hashable, Mapping

from coterie.errors import InvalidConfiguration

_DURABLE = "a publish must be stored by all in-sync replicas, once and in order"
_BATCHES = "Coterie forms the batches itself, so that Kafka stores each one atomically"
_OFFSETS = "Coterie commits an offset only after the handler's effects"
_TIMEOUT = "Coterie times out a batch as a whole"
_REPORTS = "Coterie needs these reports itself"
_BROKERS = "name the brokers in the URL"

_REASONS = {
    "acks": _DURABLE,
    "allow.auto.create.topics": "a misspelled or deleted topic must not be created",
    "auto.commit.enable": _OFFSETS,
    "auto.offset.reset": "pass start= to subscribe() instead",
    "batch.num.messages": _BATCHES,
    "batch.size": _BATCHES,
    "bootstrap.servers": _BROKERS,
    "default.topic.config": "pass each of its settings separately",
    "delivery.report.only.error": _REPORTS,
    "delivery.timeout.ms": _TIMEOUT,
    "enable.auto.commit": _OFFSETS,
    "enable.idempotence": _DURABLE,
    "enable.partition.eof": _REPORTS,
    "error_cb": _REPORTS,
    "group.id": "pass group= to subscribe instead",
    "group.instance.id": "nodes with the same id would expel each other from the group",
    "isolation.level": "a handler must not receive the events of aborted transactions",
    "linger.ms": _BATCHES,
    "message.max.bytes": _BATCHES,
    "message.timeout.ms": _TIMEOUT,
    "metadata.broker.list": _BROKERS,
    "on_commit": _REPORTS,
    "on_delivery": _REPORTS,
    "queue.buffering.max.kbytes": _BATCHES,
    "queue.buffering.max.messages": _BATCHES,
    "queue.buffering.max.ms": _BATCHES,
    "request.required.acks": _DURABLE,
    "transactional.id": "publish from a transaction with db.add or txn.add instead",
}
_OWN_VALUES = {
    "acks": {"all", "-1"},
    "allow.auto.create.topics": {"false"},
    "enable.auto.commit": {"false"},
    "enable.idempotence": {"true"},
    "isolation.level": {"read_committed"},
}
"""The values that Coterie uses anyway. A company's standard settings often repeat them."""


def check_settings(settings: Mapping[str, object]) -> None:
    """Raise `InvalidConfiguration` for a setting that would break a guarantee. librdkafka checks the rest."""
    for given, value in settings.items():
        name = given.removeprefix("topic.")  # librdkafka accepts this prefix for the settings of topics.
        if name in _REASONS and str(value).lower() not in _OWN_VALUES.get(name, ()):
            raise InvalidConfiguration(f"the Kafka setting {given!r} cannot be changed", hint=_REASONS[name])
        if not isinstance(value, Hashable):
            raise InvalidConfiguration(
                f"the Kafka setting {given!r} must be a string, a number or a function, "
                f"got a {type(value).__name__}"
            )
