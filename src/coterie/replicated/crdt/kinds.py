"""The base class of mergeable types, `Record`, and `Kind`, which binds a declared type to entries."""

import functools
import inspect
from collections.abc import Callable, Mapping
from types import GenericAlias
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Self,
    TypedDict,
    TypeVar,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

from coterie._core.codec.annotations import unaliased
from coterie._core.codec.conversions import Portable
from coterie._core.codec.descriptions import parts
from coterie._core.codec.hooks import UNENCODABLE, UNREADABLE, type_name
from coterie._core.codec.values import Codec, codec_for
from coterie.errors import CorruptData, InvalidArgument, InvalidConfiguration

from . import paths
from .dots import Dot
from .entries import EMPTY, CrdtDraft, CrdtEntries, Delta, Entry

_MAX_DEPTH = 16
_typed_dict: Any = TypedDict
_IMMUTABLE = frozenset({str, int, float, bytes, bool, type(None)})
_UNTYPED = codec_for(Any)


class Mergeable(Portable):  # noqa: PLW1641 - drafts change, so values are not hashable
    """A value of an eventual or causal map: concurrent changes to it merge without coordination.

    `get` returns a snapshot, which never changes. Only the draft that `update` passes to its function can be
    changed, and only until the function returns. Any other change raises `InvalidArgument`.
    """

    __slots__ = ("_kind", "_source")
    _tag: ClassVar[bytes] = b""
    _arguments: ClassVar[tuple[Any, ...]] = ()
    _kind: Kind[Any]
    _source: CrdtEntries | CrdtDraft

    def __init__(self) -> None:
        raise InvalidArgument(
            f"you cannot create a {type(self).__name__}: every key of a map already has an empty one",
            hint="read it with `await map.get(key)`, and change it with `await map.update(key, fn)`",
        )

    if not TYPE_CHECKING:

        def __class_getitem__(cls, element):
            if not getattr(cls, "__parameters__", ()) or isinstance(element, tuple):
                raise InvalidConfiguration(f"too many type arguments for {cls.__name__}")
            if isinstance(element, (TypeVar, str)) or not cls._tag:
                return GenericAlias(cls, element)
            return _specialized(cls, element)

    @classmethod
    def _name(cls) -> str:
        return cls.__name__.partition("[")[0]

    @property
    def _entries(self) -> CrdtEntries:
        source = self._source
        return source.entries if isinstance(source, CrdtDraft) else source

    def _own(self) -> tuple[Entry, ...]:
        return self._entries.under(self._kind.path)

    def _draft(self) -> CrdtDraft:
        source = self._source
        if isinstance(source, CrdtDraft) and source.open:
            return source
        raise InvalidArgument(
            f"this {self._kind.name} is a read-only snapshot",
            hint="change it inside the function that you pass to `await map.update(key, fn)`",
        )

    def _decode(self, data: bytes) -> Any:
        """Decode a copy of an element.

        A draft tracks the copy, to detect in-place changes that would be lost.
        """
        kind = self._kind
        source = self._source
        element = kind.decode(data)
        if isinstance(source, CrdtDraft) and source.open and type(element) not in _IMMUTABLE:
            source.copies.setdefault(kind.path, []).append(functools.partial(kind.differs, element, data))
        return element

    def _plain(self) -> object:
        """Return the value in plain form: built-in types and decoded elements."""
        raise NotImplementedError

    @classmethod
    def _plain_type(cls, kind: Kind[Any]) -> Any:
        """Return the type of what `_plain` returns."""
        return GenericAlias(list, kind.codec.type)

    def _assign(self, plain: Any) -> None:
        """Edit the draft so that it has the value that a user passed to `put`."""
        raise NotImplementedError

    def _copy(self, other: Any) -> None:
        """Edit the draft so that it equals another value of its type."""
        self._assign(other._plain())

    def _restore(self, plain: Any) -> None:
        """Rebuild the value from the result of `_plain`.

        Use this only for a snapshot that is never merged.
        """
        self._assign(plain)

    def _check(self) -> None:
        """Raise `CorruptData` if a stored element does not match the declared type."""
        self._plain()

    def __portable__(self) -> Any:
        return self._plain()

    @classmethod
    def __portable_type__(cls) -> Any:
        return _portable(cast("Any", cls))[1]

    @classmethod
    def __from_portable__(cls, plain: Any) -> Any:
        kind = _portable(cast("Any", cls))[0]
        return kind.view(kind.update(EMPTY, lambda draft: draft._restore(plain), (1, 1), 0)[1])

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Mergeable):
            return other._tag == self._tag and bool(self._plain() == other._plain())
        return bool(self._plain() == other)

    def __bool__(self) -> bool:
        return bool(self._plain())

    def __repr__(self) -> str:
        return f"{type(self).__name__.partition('[')[0]}({self._plain()!r})"


class Record(Mergeable):
    """Named fields that merge independently. Each field has a mergeable type, which may be another record.

        class Hour(Record):
            parts: PNCounter
            hottest: Register[float]

    Fields always exist, and start empty. A node preserves and replicates fields that it does not declare.
    """

    __slots__ = ()

    if not TYPE_CHECKING:  # Type checkers should report misspelled fields.

        def __getattr__(self, name):
            if name.startswith("_") or name not in self._kind.fields:
                return object.__getattribute__(self, name)
            return self._kind.fields[name].view(self._source)

        def __setattr__(self, name, value):
            if name in Mergeable.__slots__:
                object.__setattr__(self, name, value)
            # `post.tags |= {...}` assigns the field to itself.
            elif not (_is_part_of(value, self._source) and value._kind is self._kind.fields.get(name)):
                raise InvalidArgument(
                    f"you cannot assign to `{name}` of {type(self).__name__}",
                    hint=f"call a method of the field, such as `.{name}.set(...)` or `.{name}.add(...)`",
                )

    def _plain(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self._kind.fields}

    @classmethod
    def _plain_type(cls, kind: Kind[Any]) -> Any:
        fields = {name: field.cls._plain_type(field) for name, field in kind.fields.items()}
        return _typed_dict(cls.__name__, fields, total=False)

    def _assign(self, plain: object) -> None:
        fields = self._kind.fields
        if not isinstance(plain, Mapping) or not plain.keys() <= fields.keys():
            raise InvalidArgument(
                f"a {self._kind.name} takes a dict; the allowed keys are {', '.join(fields)}"
            )
        for name, value in plain.items():
            fields[name].assign(getattr(self, name), value)

    def _restore(self, plain: Mapping[str, object]) -> None:
        for name, value in plain.items():
            getattr(self, name)._restore(value)

    def _check(self) -> None:
        for field in self._plain().values():
            field._check()

    def __bool__(self) -> bool:
        return any(self._plain().values())

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in self._plain().items())
        return f"{type(self).__name__}({fields})"


class Kind[M: Mergeable]:
    """A declared type, such as `AddWinsSet[str]`. It turns entries into values, and edits into deltas."""

    __slots__ = ("cls", "codec", "fields", "name", "path")

    def __init__(self, cls: type[M], prefix: bytes = b"", codec: Codec[Any] = _UNTYPED) -> None:
        self.cls: type[M] = cls
        self.path: bytes = prefix + cls._tag
        self.codec: Codec[Any] = codec
        """The codec of the elements."""
        self.fields: dict[str, Kind[Any]] = {}
        self.name: str = cls._name()
        if codec is not _UNTYPED:
            self.name += f"[{type_name(codec.type)}]"

    @property
    def description(self) -> dict[str, str]:
        """The type name of each field, such as `{"": "Record", "parts": "Counter"}`."""
        found = {".".join(paths.names(self.path)): "Record" if self.fields else self.name}
        for field in self.fields.values():
            found |= field.description
        return found

    @property
    def has_counters(self) -> bool:
        """Whether the value, or any of its fields, is a counter."""
        if self.fields:
            return any(field.has_counters for field in self.fields.values())
        return self.path.endswith(paths.COUNTER)

    @property
    def codecs(self) -> dict[bytes, Codec[Any]]:
        """The codec of the elements of each field, by its path."""
        if not self.fields:
            return {self.path: self.codec}
        codecs: dict[bytes, Codec[Any]] = {}
        for field in self.fields.values():
            codecs |= field.codecs
        return codecs

    def view(self, entries: CrdtEntries | CrdtDraft) -> M:
        """Return the value that `entries` hold, in O(1)."""
        value = object.__new__(self.cls)
        value._kind = self
        value._source = entries
        return value

    def update(
        self, entries: CrdtEntries, fn: Callable[[M], object], dot: Dot, now_s: float
    ) -> tuple[Delta | None, CrdtEntries]:
        """Call `fn` with a draft; return the delta, or None if it changed nothing, and the new entries."""
        draft = CrdtDraft(entries, dot, now_s)
        self.edit(draft, fn)
        return draft.finish()

    def edit(self, draft: CrdtDraft, fn: Callable[[M], object]) -> None:
        """Call `fn` with a view of `draft`. The draft can be changed only during that call."""
        try:
            result = fn(self.view(draft))
        finally:
            draft.open = False
        if result is not None or draft.copies:
            _refuse_lost_changes(self, draft, result)

    def assign(self, draft: M, value: object) -> None:
        """Edit `draft` to equal `value`: either a plain value, such as a set, or a value of the draft's type.

        A record takes a dict, and leaves the fields that the dict omits unchanged. Raises `InvalidArgument`
        if the value does not match the type.
        """
        if isinstance(value, Mergeable) and value._tag == self.cls._tag:
            draft._copy(value)
        else:
            draft._assign(value)

    def check(self, entries: CrdtEntries) -> None:
        """Raise `CorruptData` unless the whole state of a key is well-formed and readable as this type."""
        for entry in entries:
            paths.check(entry[0], entry[3])
        self.view(entries)._check()

    def encode(self, element: object) -> bytes:
        """Encode an element; raise `InvalidArgument` if it does not match the declared type."""
        try:
            return self.codec.encode(element)
        except InvalidArgument:
            raise
        except UNENCODABLE as error:
            raise InvalidArgument(f"{self.name} cannot store this value: {error}") from error

    def differs(self, element: object, data: bytes) -> bool:
        """Return whether an element has changed since it was decoded from `data`."""
        original = self.decode(data)
        # Compare the encodings too, because NaN does not equal itself.
        return element != original and self.encode(element) != self.encode(original)

    def decode(self, data: bytes) -> Any:
        """Decode an element; raise `CorruptData` if it was written as an incompatible type."""
        try:
            return self.codec.read(data)
        except (*UNREADABLE, TypeError) as error:
            raise CorruptData(
                f"{self.name} holds a value of another type: {error}",
                hint="declare a type that can read it (give new fields defaults), or delete the key",
            ) from error


@functools.cache
def _specialized(cls: type[Mergeable], element: Any) -> type:
    """Return `cls[element]` as a subclass, because msgspec's type info drops the argument of an alias."""
    members = {"__slots__": (), "__module__": cls.__module__, "_arguments": (element,)}
    return type(f"{cls.__name__}[{type_name(element)}]", (cls,), members)


@functools.lru_cache(maxsize=1024)
def _portable(tp: Any) -> tuple[Kind[Any], Any]:
    kind = kind_of(tp)
    return kind, kind.cls._plain_type(kind)


def _is_part_of(value: object, source: CrdtEntries | CrdtDraft) -> bool:
    return isinstance(value, Mergeable) and value._source is source


def _refuse_lost_changes(kind: Kind[Any], draft: CrdtDraft, result: object) -> None:
    """Raise `InvalidArgument` if the function passed to `update` attempted a change that has no effect."""
    if inspect.iscoroutine(result):
        result.close()
        raise InvalidArgument(
            "the function passed to `update` must not be async",
            hint="await what you need before you call `update`",
        )
    for path, checks in draft.copies.items():
        if not draft.edits(path) and any(changed() for changed in checks):
            where = ".".join(paths.names(path)) or kind.name
            raise InvalidArgument(
                f"the function passed to `update` changed an element of `{where}` in place, which stores "
                "nothing",
                hint="pass the changed element to `set` or `add`; or copy it, if it should not be stored",
            )
    # Lambdas return values by accident, as in `(r.a.add(), r.b.add())` and `"a" in s and s.remove("a")`.
    single = kind.cls._tag in {paths.REGISTER, paths.MULTI_VALUE}
    results = result if isinstance(result, (tuple, list)) and not single else [result]
    holds_bool = kind.cls._tag == paths.FLAG or kind.codec.type is bool
    if not draft.edits(b"") and not all(
        each is None or _is_part_of(each, draft) or (isinstance(each, bool) and not holds_bool)
        for each in results
    ):
        raise InvalidArgument(
            "the function passed to `update` returned a value, but did not change its draft",
            hint="call a method of the draft and return nothing, as in `lambda cart: cart.add('apple')`",
        )


def kind_of[M: Mergeable](tp: type[M], prefix: bytes = b"") -> Kind[M]:
    """Return the kind of `tp`; raise `InvalidConfiguration` if it is not a complete mergeable type."""
    tp = unaliased(tp)
    cls: Any = get_origin(tp) or tp
    name = type_name(tp)
    if prefix:
        name += f" (of the field `{'.'.join(paths.names(prefix))}`)"
    if not isinstance(cls, type) or not issubclass(cls, Mergeable) or cls is Mergeable:
        raise InvalidConfiguration(
            f"the type {name} cannot merge concurrent changes",
            hint=f"use Register[{type_name(tp)}] to let the last writer win, or PNCounter, Flag, MultiValue, "
            "AddWinsSet, RemoveWinsSet, or a Record of these",
        )
    arguments = get_args(tp) or cls._arguments
    kind: Kind[Any]
    if issubclass(cls, Record):
        kind = Kind(cls, prefix)
        kind.fields = {key: kind_of(held, prefix + paths.field(key)) for key, held in _fields(cls, prefix)}
    elif arguments:
        kind = Kind(cls, prefix, codec_for(arguments[0]))
        classes = (getattr(part, "cls", None) for part in parts(kind.codec.info))
        if any(isinstance(each, type) and issubclass(each, Portable) for each in classes):
            raise InvalidConfiguration(
                f"the elements of {name} are plain values, which do not merge",
                hint="nest mergeable types in a Record, or give each one its own key",
            )
    elif hasattr(cls, "__parameters__"):
        raise InvalidConfiguration(
            f"the type {name} requires a type argument", hint=f"write, for example, {cls.__name__}[str]"
        )
    else:
        kind = Kind(cls, prefix)
    return kind


def _fields(cls: type[Record], prefix: bytes) -> list[tuple[str, Any]]:
    def refusal(reason: str, hint: str) -> InvalidConfiguration:
        return InvalidConfiguration(f"the record {cls.__name__} {reason}", hint=hint)

    if len(paths.names(prefix)) >= _MAX_DEPTH:
        raise refusal(
            f"contains itself, or is nested {_MAX_DEPTH} levels deep", "refer to other records by key"
        )
    if cls.__setattr__ is not Record.__setattr__:
        raise refusal(
            "is frozen, or has its own `__setattr__`",
            "remove frozen=True or `__setattr__`: a Record needs no @dataclass",
        )
    if getattr(cls, "__parameters__", ()):
        raise refusal("is generic", "give its fields concrete types")
    try:
        hints = get_type_hints(cls, include_extras=True)
    except NameError as error:
        raise refusal(f"has an unknown type: {error}", "define the type at the top of a module") from error
    fields = [(k, tp) for k, tp in hints.items() if get_origin(tp) is not ClassVar and not hasattr(Record, k)]
    if not fields:
        raise refusal("has no fields", "subclass Record and annotate some, as in `likes: PNCounter`")
    for name, _ in fields:
        if hasattr(cls, name):
            raise refusal(f"gives `{name}` a default", "remove it: fields always start empty")
        if name.startswith("_"):
            raise refusal(f"has the private field `{name}`", "remove the underscore")
    return fields
