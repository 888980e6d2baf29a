"""`EventTypes`: maps the names that a format gives to types of events to the classes of a topic's type."""

from collections.abc import Mapping
from types import NoneType
from typing import Any, Union, get_args, get_origin

from coterie._core.codec.annotations import unaliased
from coterie._core.codec.defaults import may_omit, with_explicit_defaults
from coterie._core.codec.hooks import type_name
from coterie._core.codec.values import Codec, codec_for
from coterie.errors import InvalidArgument, InvalidConfiguration

type TypeNames = str | Mapping[str, type]


class EventTypes:
    """The types of one topic: a single name for all its events, or a name for each class of a union."""

    def __init__(self, declared: TypeNames, codec: Codec[Any]) -> None:
        self.is_union: bool = not isinstance(declared, str)
        self.codecs: dict[str, Codec[Any]]
        if isinstance(declared, str):
            self.codecs = {declared: codec}
        else:
            _check_classes(declared, codec.type)
            self.codecs = {name: codec_for(cls) for name, cls in declared.items()}
        self._omitting = {name for name, each in self.codecs.items() if may_omit(each.info)}

    def with_defaults(self, name: str, event: object) -> object:
        """Return a substitute for an event of the type `name` in which msgspec omits no field."""
        return with_explicit_defaults(event) if name in self._omitting else event

    def name_of(self, event: object) -> str:
        """Return the name under which an event is published: the first one of its class."""
        for name, codec in self.codecs.items():
            if len(self.codecs) == 1 or type(event) is (get_origin(codec.type) or codec.type):
                return name
        raise InvalidArgument(f"the format has no type name for {type_name(type(event))}")

    def codec_of(self, name: str) -> Codec[Any]:
        """Return the codec for events of the type `name`. Raises `InvalidArgument` for any other type."""
        codec = self.codecs.get(name)
        if codec is None:
            expected = " or ".join(map(repr, self.codecs))
            raise InvalidArgument(f"the event's type must be {expected}, got {name!r:.200}")
        return codec


def _check_classes(declared: Mapping[str, type], tp: object) -> None:
    tp = unaliased(tp)
    members = set(get_args(tp)) if get_origin(tp) is Union else {tp}
    if not all(type(name) is str and name for name in declared):
        raise InvalidConfiguration(f"a format must map type names to classes, got {declared!r}")
    if members - {NoneType} != set(declared.values()):
        named = " | ".join(map(type_name, dict.fromkeys(declared.values())))
        raise InvalidConfiguration(
            f"the topic's type must be the union of its format's classes, {named}, got {type_name(tp)}"
        )
