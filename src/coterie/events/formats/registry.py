"""Lookups at a schema registry through confluent-kafka's client, and how an event names its schema.

Source: the wire format of Confluent's Schema Registry, which other registries also offer.
"""

import asyncio
import os
import ssl
import zlib
from collections.abc import Callable, Hashable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import Any, ClassVar, Literal
from urllib.parse import unquote, urlsplit
from uuid import UUID

import msgspec
lazy from confluent_kafka import schema_registry
lazy from confluent_kafka.schema_registry import SchemaRegistryClient, SchemaRegistryError

from coterie._core.ports.engine import mask_url
from coterie.engines.api.external import as_bytes
from coterie.errors import CoterieError, InvalidArgument, InvalidConfiguration, Outcome, Unavailable

from .base import Headers, SchemaPending

_ID_HEADER = "__value_schema_id"
_TIMEOUT_S = 5.0
_MAX_LOOKUPS = 1000
_OUTAGE_S = 0.5
"""How long a failed schema lookup is cached if the registry was unavailable."""
_REFUSAL_S = 30.0
"""How long a failed schema lookup is cached if the registry rejected the request."""
_NO_SUCH_SCHEMA = 40403
_NO_SUCH_SUBJECT = (40401, 40402)
_CHECK_ACCESS = "check its URL, the login, and variables such as HTTPS_PROXY and SSL_CERT_FILE"


class Reference(msgspec.Struct, frozen=True):
    """Says which version of which subject a schema imports under `name`."""

    name: str
    subject: str
    version: int


class Schema(msgspec.Struct, frozen=True, rename={"text": "schema", "kind": "schemaType"}):
    """A schema in a registry. `kind` is its language."""

    text: str
    kind: str = "AVRO"
    references: Sequence[Reference] = ()


def prefix_of(schema_id: int) -> bytes:
    """Return the wire-format prefix of an event: a zero byte, followed by the schema id."""
    return b"\0" + schema_id.to_bytes(4)


def split_prefix(value: bytes, headers: Headers) -> tuple[int | UUID, bytes]:
    """Return the id of the schema that an event names, and the rest of the event."""
    if _ID_HEADER in headers:  # The prefix has moved to a header.
        value = as_bytes(headers[_ID_HEADER]) + value
    if len(value) >= 5 and value[0] == 0 and value[1] < 0x80:
        return int.from_bytes(value[1:5]), value[5:]
    if len(value) >= 17 and value[0] == 1:
        return UUID(bytes=value[1:17]), value[17:]
    raise InvalidArgument(f"the event's value must begin with a schema id, got {value[:8]!r}")


class Registry:
    """Caches lookups at a schema registry, which is given by its URL or as the application's own client.

    Transactions encode events synchronously. So lookups run in threads, and callers retry on `SchemaPending`.

    The methods other than `cached` block, and raise:
        InvalidArgument: there is no schema with this id.
        InvalidConfiguration: there is no such subject, or the registry rejected the schema.
        Unavailable: anything else, even a wrong URL or password. The event is not to blame for it.
    """

    def __init__(self, registry: str | SchemaRegistryClient) -> None:
        if isinstance(registry, str):
            self._name = f"the schema registry at {mask_url(registry)}"
            _check_url(registry, self._name)
        else:
            _check_client(registry)
            self._name = f"the schema registry at {mask_url(registry.config()['url'])}"
        self._registry = registry
        self._threads = ThreadPoolExecutor(4, thread_name_prefix="schema-registry")
        self._lookups: dict[Hashable, tuple[Future[Any], float]] = {}
        self._loaded: dict[Hashable, Any] = {}
        """The results of finished lookups. Reading a `Future` takes a lock."""

    def cached[T](self, key: Hashable, load: Callable[[], T]) -> T:
        """Return `load()`, which runs once per key in a thread. Raises `SchemaPending` meanwhile."""
        result: T | None = self._loaded.get(key)
        if result is not None:
            return result
        lookup, began = self._lookups.get(key) or self._start(key, load)
        if not lookup.done():
            raise SchemaPending(f"{self._name} has not responded yet", lookup)
        error = lookup.exception()
        if error is None:
            loaded: T = lookup.result()
            self._loaded[key] = loaded
            return loaded
        cached_s = _OUTAGE_S if isinstance(error, Unavailable) else _REFUSAL_S
        if asyncio.get_running_loop().time() - began < cached_s:
            raise error.with_traceback(None)
        raise SchemaPending(str(error), self._start(key, load)[0])

    def _start(self, key: Hashable, load: Callable[[], object]) -> tuple[Future[Any], float]:
        if len(self._lookups) >= _MAX_LOOKUPS:
            oldest = next(iter(self._lookups))
            lookup = self._lookups[oldest][0]
            if not lookup.done():
                raise SchemaPending(f"too many pending lookups at {self._name}: {_MAX_LOOKUPS}", lookup)
            del self._lookups[oldest]
            self._loaded.pop(oldest, None)
        started = self._lookups[key] = self._threads.submit(load), asyncio.get_running_loop().time()
        return started

    def schema(self, id_: int | UUID, fmt: str | None = None) -> Schema:
        """Return the schema with this id, in the format `fmt` if the registry has that."""
        with self._request(f"read the schema {id_}") as client:
            if isinstance(id_, UUID):
                found = client.get_schema_by_guid(str(id_), fmt=fmt)
            else:
                found = client.get_schema(id_, fmt=fmt)
            return msgspec.convert(found.to_dict(), Schema)

    def version(
        self, subject: str, version: int | Literal["latest"], fmt: str | None = None
    ) -> tuple[int, Schema]:
        """Return the id and the schema of a version of `subject`."""
        with self._request(f"read the version {version} of {subject!r}") as client:
            found = client.get_version(subject, version, fmt=fmt)
            return int(found.schema_id), msgspec.convert(found.schema.to_dict(), Schema)

    def register(self, subject: str, schema: Schema) -> int:
        """Add `schema` to `subject` unless it is already there, and return its id."""
        with self._request(f"register a schema for {subject!r}") as client:
            return int(client.register_schema(subject, _for_client(schema)))

    def version_of(self, subject: str, schema: Schema) -> int:
        """Return the version under which `subject` has `schema`."""
        with self._request(f"find a schema in {subject!r}") as client:
            return int(client.lookup_schema(subject, _for_client(schema)).version)

    @contextmanager
    def _request(self, action: str) -> Iterator[SchemaRegistryClient]:
        """Yield a client, and translate its errors. They are not chained, as they may quote credentials."""
        failure = f"cannot {action}: {self._name}"
        try:
            with self._open() as client:
                yield client
        except SchemaRegistryError as error:
            raise _rejection(failure, error) from None
        except Exception as error:  # noqa: BLE001 - the errors of the client's libraries have no common base
            message = f"{failure} gave no valid response: {_reason(error)}"
            raise Unavailable(message, hint=_CHECK_ACCESS, outcome=Outcome.NOT_APPLIED) from None

    def _open(self) -> AbstractContextManager[SchemaRegistryClient]:
        """Return the application's client, or else one for a single request: a format is never closed."""
        if not isinstance(self._registry, str):
            return nullcontext(self._registry)
        return closing(SchemaRegistryClient(_settings(self._registry)))


class LocalRegistry(Registry):
    """Stands in for a registry in tests. It knows the schemas that this process has registered.

    An id depends only on the schema's text, so processes agree on it.
    """

    _schemas: ClassVar[dict[int | UUID, Schema]] = {}

    def __init__(self) -> None:
        self._loaded = {}

    def cached[T](self, key: Hashable, load: Callable[[], T]) -> T:
        """Return `load()`, which runs once per key."""
        if key not in self._loaded:
            self._loaded[key] = load()
        result: T = self._loaded[key]
        return result

    def schema(self, id_: int | UUID, fmt: str | None = None) -> Schema:
        """Return the schema with this id."""
        if id_ not in self._schemas:
            raise InvalidArgument(f"a test wrote the event with the schema {id_}, which this process lacks")
        return self._schemas[id_]

    def register(self, subject: str, schema: Schema) -> int:
        """Remember `schema`, and return its id."""
        id_ = zlib.crc32(schema.text.encode()) >> 1
        self._schemas[id_] = schema
        return id_

    def version_of(self, subject: str, schema: Schema) -> int:
        """Return 1, because no subjects are kept."""
        return 1


def _check_url(url: str, name: str) -> None:
    parts = urlsplit(url)
    if parts.scheme not in {"http", "https"} or not parts.hostname:
        raise InvalidConfiguration(
            f"the URL of {name} must begin with https:// or http://", hint="write https://host:8081"
        )


def _check_client(client: object) -> None:
    if not isinstance(client, SchemaRegistryClient):
        raise InvalidConfiguration(
            f"registry must be a URL or a SchemaRegistryClient, got {type(client).__name__}",
            hint="pass the blocking client of confluent_kafka.schema_registry; Coterie calls it in threads",
        )
    if client.config().get("timeout") is None:
        raise InvalidConfiguration(
            "the SchemaRegistryClient has no timeout, so a lookup could wait forever",
            hint='add "timeout": 5 to its settings',
        )


def _settings(url: str) -> dict[str, object]:
    """Return the client's settings for a URL such as `https://user:password@host:8081`."""
    parts = urlsplit(url)
    address = parts.netloc.rpartition("@")[2]  # The client logs its URL, so that must not hold the login.
    path = parts.path.replace(",", "%2C")  # To the client, a comma separates URLs.
    settings: dict[str, object] = {
        "url": f"{parts.scheme}://{address}{path}",
        "timeout": _TIMEOUT_S,
        "max.retries": 0,
    }
    if parts.username:
        settings["basic.auth.user.info"] = unquote(f"{parts.username}:{parts.password or ''}")
    if "SSL_CERT_DIR" not in os.environ:  # The client would trust certifi's authorities, not the system's.
        system = ssl.get_default_verify_paths()
        settings["ssl.ca.location"] = system.cafile or system.capath
    return settings


def _for_client(schema: Schema) -> object:
    return schema_registry.Schema.from_dict(msgspec.to_builtins(schema))


def _rejection(failure: str, error: SchemaRegistryError) -> CoterieError:
    message = f"{failure} responded with {error.http_status_code}: {error.error_message!s:.1000}"
    if error.error_code == _NO_SUCH_SCHEMA:
        return InvalidArgument(message)
    if error.error_code in _NO_SUCH_SUBJECT or error.http_status_code in {409, 422}:
        return InvalidConfiguration(message, hint="check subject=, and register a compatible schema")
    return Unavailable(message, hint=_CHECK_ACCESS, outcome=Outcome.NOT_APPLIED)


def _reason(error: BaseException) -> str:
    """Return the network or import error behind `error`, or only its type: its text may quote a token."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, (OSError, ImportError)):
            return str(cause)
        cause = cause.__cause__ or cause.__context__
    return type(error).__name__
