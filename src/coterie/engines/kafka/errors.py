"""Translates the errors of Kafka and librdkafka into Coterie's errors."""

from __future__ import annotations

from confluent_kafka import KafkaError

from coterie.errors import (
    AlreadyExists,
    CoterieError,
    InvalidArgument,
    InvalidConfiguration,
    Outcome,
    PermissionDenied,
    TooLarge,
    Unavailable,
)

__all__ = ["END_OF_PARTITION", "GONE", "translated"]

END_OF_PARTITION = KafkaError._PARTITION_EOF  # noqa: SLF001
GONE = {
    KafkaError.UNKNOWN_TOPIC_OR_PART,
    KafkaError.UNKNOWN_TOPIC_ID,
    KafkaError._UNKNOWN_TOPIC,  # noqa: SLF001 - the library's own errors have such names
    KafkaError._UNKNOWN_PARTITION,  # noqa: SLF001
    KafkaError._NOENT,  # noqa: SLF001
}
"""The error codes for a topic or partition that does not exist, or that the broker does not know yet."""
_DENIED = {
    KafkaError.TOPIC_AUTHORIZATION_FAILED,
    KafkaError.GROUP_AUTHORIZATION_FAILED,
    KafkaError.CLUSTER_AUTHORIZATION_FAILED,
    KafkaError.SASL_AUTHENTICATION_FAILED,
    KafkaError._AUTHENTICATION,  # noqa: SLF001
}
_TOO_LARGE = {KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.INVALID_MSG_SIZE}
_MISCONFIGURED = {
    KafkaError.INVALID_CONFIG,
    KafkaError.INVALID_REPLICATION_FACTOR,
    KafkaError.POLICY_VIOLATION,
}


def translated(error: KafkaError, server: str, outcome: Outcome = Outcome.UNKNOWN) -> CoterieError:
    """Return the Coterie error for a Kafka error. `outcome` is used unless the error code implies one."""
    code = error.code()
    text = f"Kafka at {server}: {error.str()}"
    if code in _DENIED:
        return PermissionDenied(text, hint="are the login in the URL and the user's ACLs right?")
    if code in _TOO_LARGE:
        return TooLarge(text)
    if code in _MISCONFIGURED:
        return InvalidConfiguration(
            text,
            hint="?replicas= says how many brokers keep a topic, and ?sync=no leaves flush.messages alone",
        )
    if code == KafkaError.INCONSISTENT_GROUP_PROTOCOL:
        return InvalidConfiguration(text, hint="set ?assignor= to what the other members of the group use")
    if code == KafkaError.TOPIC_ALREADY_EXISTS:
        return AlreadyExists(text)
    if code in {KafkaError.TOPIC_EXCEPTION, KafkaError.INVALID_RECORD}:
        return InvalidArgument(text)
    return Unavailable(text, outcome=Outcome.NOT_APPLIED if code in GONE else outcome)
