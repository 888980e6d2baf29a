"""Translates the errors of Kafka and librdkafka into Coterie's errors."""

from collections.abc import Callable

from confluent_kafka import KafkaError, KafkaException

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

from .config import Options

__all__ = ["END_OF_PARTITION", "GONE", "new_client", "translated"]


END_OF_PARTITION = KafkaError._PARTITION_EOF
GONE = {
    KafkaError.UNKNOWN_TOPIC_OR_PART,
    KafkaError.UNKNOWN_TOPIC_ID,
    KafkaError._UNKNOWN_TOPIC,
    KafkaError._UNKNOWN_PARTITION,
    KafkaError._NOENT,
}
"""The error codes for a topic or partition that does not exist, or that the broker does not know yet."""
_DENIED = {
    KafkaError.GROUP_AUTHORIZATION_FAILED,
    KafkaError.CLUSTER_AUTHORIZATION_FAILED,
    KafkaError.SASL_AUTHENTICATION_FAILED,
    KafkaError._AUTHENTICATION,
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
    if code == KafkaError.TOPIC_AUTHORIZATION_FAILED:
        return PermissionDenied(
            text, hint="consuming requires the Read permission on the topic, and publishing requires Write"
        )
    if code in _DENIED:
        return PermissionDenied(text, hint="check the login in the URL, and the user's ACLs")
    if code in _TOO_LARGE:
        return TooLarge(text)
    if code in _MISCONFIGURED:
        return InvalidConfiguration(
            text,
            hint="?replicas= sets the replication factor, and ?sync=no leaves flush.messages unchanged",
        )
    if code == KafkaError.INCONSISTENT_GROUP_PROTOCOL:
        return InvalidConfiguration(
            text, hint="set partition.assignment.strategy as the group's other members do"
        )
    if code == KafkaError.INVALID_SESSION_TIMEOUT:
        return InvalidConfiguration(text, hint="set session.timeout.ms within the brokers' limits")
    if code == KafkaError.TOPIC_ALREADY_EXISTS:
        return AlreadyExists(text)
    if code in {KafkaError.TOPIC_EXCEPTION, KafkaError.INVALID_RECORD}:
        return InvalidArgument(text)
    return Unavailable(text, outcome=Outcome.NOT_APPLIED if code in GONE else outcome)


def new_client[C](kind: Callable[[Options], C], options: Options) -> C:
    """Create a client of librdkafka. With OAuth, this blocks for up to 10 s until there is a token."""
    server = f"Kafka at {options['bootstrap.servers']}"
    try:
        return kind(options)
    except KafkaException as error:
        text = f"{server}: {error.args[0].str()}"
        if error.args[0].code() in _DENIED:  # No broker was asked yet, so the token's issuer has failed.
            raise Unavailable(text, outcome=Outcome.NOT_APPLIED) from error
        raise InvalidConfiguration(text) from error
    except (ImportError, TypeError, ValueError) as error:
        raise InvalidConfiguration(f"{server}: {error}") from error
