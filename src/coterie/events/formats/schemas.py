"""What the formats with a schema registry have in common."""

import copy
import importlib
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import ModuleType
from typing import Any, Self

import msgspec
lazy from confluent_kafka.schema_registry import SchemaRegistryClient

from coterie._core.codec.descriptions import decodable
from coterie._core.codec.hooks import type_name
from coterie._core.codec.values import Codec, received_hook
from coterie.errors import InvalidArgument, InvalidConfiguration

from .base import TypedFormat, when_ready
from .event_types import EventTypes, TypeNames
from .registry import LocalRegistry, Registry, Schema


class SchemaFormat(TypedFormat):
    """A format that writes each type of event with one schema version of a registry subject."""

    uses_registry = True

    def __init__(self, registry: str | SchemaRegistryClient, declared: TypeNames, subject: str) -> None:
        self._registry = Registry(registry)
        self._declared = declared
        self.subject: str = subject

    def bind(self, codec: Codec[Any], name: str) -> Self:
        """Return a copy whose subject is named after the topic, unless a subject was given."""
        bound = copy.copy(self)
        bound.subject = self.subject or f"{name}-value"
        bound._types = EventTypes(self._declared, codec)
        bound._match_types()
        bound._local = bound._without_registry() if bound._knows_schema() else None
        return bound

    @abstractmethod
    def _match_types(self) -> None:
        """Prepare for `_types`. Raises `InvalidConfiguration` if a known schema cannot carry one of them."""

    @abstractmethod
    def _knows_schema(self) -> bool:
        """Return whether events can be written without asking the registry for their schema."""

    def _without_registry(self) -> Self:
        local = copy.copy(self)
        local._registry = LocalRegistry()
        for name in self._types.codecs:  # A process that only reads must know the schemas too.
            with suppress(InvalidConfiguration):
                local._writer(name)
        return local

    async def prepare(self) -> None:
        """Fetch the writer schemas from the registry."""
        for name in self._types.codecs:
            with suppress(InvalidConfiguration):  # `encode` raises it, if the app publishes this type.
                await when_ready(self._writer, name)

    def _writer(self, name: str) -> Any:
        subject = self.subject.replace("{type}", name)
        return self._registry.cached((subject, name), partial(self._load_writer, name, subject))

    @abstractmethod
    def _load_writer(self, name: str, subject: str) -> object:
        """Fetch what `encode` needs for the type `name`, whose schema is in `subject`."""

    def _lacks_type(self, name: str) -> InvalidConfiguration:
        return InvalidConfiguration(
            f"the schema of the subject {self.subject!r} has no type {name!r}",
            hint='if each type has its own subject, pass a pattern such as subject="orders-{type}"',
        )


def check_kind(schema: Schema, expected: str) -> None:
    """Raise `InvalidArgument` unless a schema from the registry has the `expected` language."""
    if schema.kind != expected:
        raise InvalidArgument(f"the schema in the registry is {schema.kind}, not {expected}")


def converter[E](codec: Codec[E]) -> Callable[[object], E]:
    """Return a function that converts decoded fields to the codec's type, or raises `InvalidArgument`."""
    tp = decodable(codec.type)

    def convert(plain: object) -> E:
        try:
            # Not strict, because a schema may have a string for a number.
            event: E = msgspec.convert(plain, tp, strict=False, str_keys=True, dec_hook=received_hook)
        except msgspec.ValidationError as error:
            raise InvalidArgument(f"not a valid {type_name(codec.type)}: {error}") from error
        return event

    return convert


def import_extra(module: str, extra: str) -> ModuleType:
    """Import a library that the given extra installs."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise InvalidConfiguration(
            f"{module} is not installed", hint=f"pip install 'coterie[{extra}]'"
        ) from error
