"""Configuration that all nodes share: typed, validated, followed by every node, and with its history."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from typing import Generic, TypeVar

import msgspec

from ...errors import (
    Conflict,
    CoterieError,
    InvalidArgument,
    InvalidConfiguration,
    NotFound,
    Outcome,
    Unavailable,
)
from ...kernel import Attempts
from ...kernel.executions import RecordedStep, begin_step, recorded
from ...kernel.names import quoted
from ...kernel.synchronous import Synchronous
from ...ports.codec import Codec, UnknownFields, codec_for, type_name
from ...ports.context import acting, current
from ...ports.ranges import Range
from ...ports.store import Check, Commit, Entry, Page, Put, Store, version_of
from .coordination import Coordination, bound
from .names import checked_name

__all__ = ["Settings", "SettingsFeed", "SettingsVersion"]

_log = logging.getLogger("coterie.coordination")

M = TypeVar("M")


class _StoredVersion(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A version as the Store has it."""

    number: int
    value: bytes
    node: str = ""
    at: float = 0.0
    note: str = ""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_StoredVersion).decode


class SettingsVersion(msgspec.Struct, Generic[M], frozen=True):
    """One version of a configuration. Version 0 has the defaults of the model."""

    number: int
    value: M
    node: str = ""
    """The node that set it."""
    at: float = 0.0
    """When it was set, in seconds since 1970 by the clock of that node."""
    note: str = ""
    """Why it was set."""


class SettingsFeed(Generic[M]):
    """Follows a configuration on one node, and keeps the newest version that is valid there."""

    def __init__(self, settings: Settings[M], store: Store, key: str) -> None:
        self.newest: SettingsVersion[M] = SettingsVersion(0, settings.default)
        self.rejected: str = ""
        """Why the newest version in the Store is not valid here; empty when it is."""
        self.is_set_here: bool = False
        """Whether this node has ever set a version, and so may know more than its watch."""
        self._settings = settings
        self._store = store
        self._key = key
        self._changed = asyncio.Event()

    def accept(self, value: bytes | None, *, even_older: bool = False) -> None:
        """Take over a version from the Store, if it is valid for this program."""
        self.rejected = ""
        try:
            newest = self._settings.read(value)
        except CoterieError as error:
            # A node with a newer program may have set it. This one continues with what it had.
            self.rejected = error.message
            _log.error("%s: kept version %d: %s", self._settings, self.newest.number, error)
            return
        if value is not None and newest.number < self.newest.number and not even_older:
            return  # This node itself has set a newer one.
        if newest != self.newest:
            self.newest = newest
            self._changed.set()
            self._changed = asyncio.Event()

    async def wait_changed(self) -> None:
        await self._changed.wait()

    async def follow(self, ready: Callable[[], None]) -> None:
        """Keep up to date, and call `ready` when the present version is known."""
        async with aclosing(self._store.watch(self._key)) as batches:
            async for batch in batches:
                if batch.snapshot and self.is_set_here:
                    await self._read_again()  # The snapshot may be from before that.
                elif batch.snapshot:
                    # It holds, whatever this node knows: the Store may have been restored from a backup.
                    self.accept(batch.changes[-1].value if batch.changes else None, even_older=True)
                else:
                    for change in batch.changes:
                        self.accept(change.value)
                ready()
        raise Unavailable(f"the engine has ended the watch of {self._key!r}", outcome=Outcome.NOT_APPLIED)

    async def _read_again(self) -> None:
        known, entry = self.newest, await self._store.get(self._key)
        if self.newest is known:  # Else this node has set a newer one meanwhile, which the watch will bring.
            self.accept(None if entry is None else entry.value, even_older=True)


class Settings(Synchronous, Generic[M]):
    """A configuration of type `model`, declared with `app.config(Model)`.

    `current` only looks at memory. `set` and `update` check the new value, by its type and by `validate`,
    before they write anything, and every node checks it again before it uses it.
    """

    def __init__(
        self,
        model: type[M],
        *,
        name: str | None = None,
        validate: Callable[[M], None] | None = None,
        keep: int = 50,
    ) -> None:
        Range(1, 1000, unit="versions").whole("keep", keep)
        self.name: str = checked_name("a configuration", model.__name__ if name is None else name)
        self.model: type[M] = model
        self._validate = validate
        self._keep = keep
        self._codec: Codec[M] = codec_for(model)
        self._unknown = UnknownFields(self._codec)
        try:
            self.default: M = model()
            """The value until somebody sets one."""
        except TypeError as error:
            raise InvalidConfiguration(
                f"{type_name(model)} cannot be a configuration: {error}",
                hint="give every field a default: it is what holds before anybody sets anything",
            ) from error
        self._checked(self.default)

    def __repr__(self) -> str:
        return f"Settings({self.name!r}, {type_name(self.model)})"

    @property
    def current(self) -> M:
        """The value that this node uses: that of the newest version that it knows and that is valid here."""
        return self._feed().newest.value

    @property
    def number(self) -> int:
        """The version of `current`; 0 for the defaults."""
        return self._feed().newest.number

    @property
    def rejected(self) -> str:
        """Why this node does not use the newest version in the Store; empty when it does."""
        return self._feed().rejected

    async def get(self) -> SettingsVersion[M]:
        """Read the newest version from the Store; raise `InvalidArgument` when it is not valid here."""
        entry = await self._entry(self._key(bound()))
        return self.read(None if entry is None else entry.value)

    async def set(self, value: M, *, note: str = "", expect: int | None = None) -> SettingsVersion[M]:
        """Make `value` the newest version; with `expect`, only if the newest one has that number.

        Raises `InvalidArgument` when it is not valid, `Conflict` when the newest one has another number.
        """
        return await self._write(lambda _entry: value, note, expect)

    async def update(self, change: Callable[[M], M], *, note: str = "") -> SettingsVersion[M]:
        """Make `change(newest)` the newest version. `change` may be called several times."""

        def changed(entry: Entry | None) -> M:
            return change(self.read(None if entry is None else entry.value).value)

        return await self._write(changed, note, None)

    async def rollback(self, number: int, *, note: str = "") -> SettingsVersion[M]:
        """Set the value of version `number` again; 0 is the defaults. Raises `NotFound` if it is not kept."""
        value, former = self.default, None
        if number:
            entry = await self._entry(self._past(bound(), number))
            if entry is None:
                raise NotFound(
                    f"{self.name}: version {number} is not kept", hint="history() has those that are"
                )
            value, former = self.read(entry.value).value, entry
        return await self._write(lambda _entry: value, note or f"back to version {number}", None, former)

    async def history(self) -> list[SettingsVersion[M]]:
        """Return the versions that are kept and still valid, the newest first."""
        here = bound()
        newest = self._number(await self._entry(self._key(here)))
        # Older versions may still be there from a time when `keep` was greater.
        after = self._past(here, max(0, newest - self._keep))
        scan = partial(here.store.scan, self._past_prefix(here), after=after, limit=self._keep + 1)
        page = await recorded(f"the history of the configuration {self.name}", scan, Page)
        found = []
        for entry in reversed(page.entries):
            try:
                found.append(self.read(entry.value))
            except CoterieError:
                continue  # It was valid for an older program.
        return found

    async def watch(self) -> AsyncGenerator[SettingsVersion[M], None]:
        """Yield the version that this node uses, then each change. Endless; it may skip versions."""
        feed = self._feed()
        last = None
        while True:
            if feed.newest is not last:
                last = feed.newest
                yield last
            else:
                await feed.wait_changed()

    def feed(self, here: Coordination) -> SettingsFeed[M]:
        """Return the feed that follows this configuration on a node."""
        return SettingsFeed(self, here.store, self._key(here))

    def read(self, value: bytes | None) -> SettingsVersion[M]:
        """Return a stored version; raise `InvalidArgument` when it is not valid here."""
        if value is None:
            return SettingsVersion(0, self.default)
        record = self._record(value)
        value_read = self._checked(self._codec.decode(record.value))
        return SettingsVersion(record.number, value_read, record.node, record.at, record.note)

    async def _write(
        self,
        change: Callable[[Entry | None], M],
        note: str,
        expect: int | None,
        former: Entry | None = None,
    ) -> SettingsVersion[M]:
        """Write a new version. It keeps the fields that only a later version of the program knows.

        They are those of `former`, or else of the newest version.
        """
        here = bound()
        async for _ in Attempts(here.entropy):
            entry = await self._entry(self._key(here))
            newest = self._number(entry)
            if expect is not None and newest != expect:
                raise Conflict(f"{self.name} is at version {newest}, not {expect}", hint="read it again")
            encoded = self._codec.encode(self._codec.validate(change(entry)))
            if (before := former or entry) is not None:
                encoded = self._unknown.keep(self._record(before.value).value, encoded)
            # Decoded again, as other nodes will do: a dataclass does not check its types.
            value = self._checked(self._codec.decode(encoded))
            record = _StoredVersion(
                number=newest + 1,
                value=encoded,
                node=here.node,
                at=here.clock.time(),
                note=note,
            )
            data = _encode(record)
            puts = (Put(self._key(here), data), Put(self._past(here, record.number), data))
            deletes = (self._past(here, record.number - self._keep),) if record.number > self._keep else ()
            check = Check(self._key(here), version_of(entry))
            try:
                async with begin_step(f"set the configuration {self.name}", value, note) as step:
                    if isinstance(step, RecordedStep) and step.record is not None:
                        return self.read(step.answer)
                    await acting(step.commit(Commit(puts, deletes, (check,)), here.store.commit, data))
            except Conflict:
                continue
            version = SettingsVersion(record.number, value, record.node, record.at, note)
            self._feed().is_set_here = True
            self._feed().accept(data)  # `current` has it at once on the node that set it.
            return version
        raise Conflict(f"{self.name} changed during each of {Attempts.MAX} attempts to set it")

    async def _entry(self, key: str) -> Entry | None:
        return await recorded(f"get {key}", partial(bound().store.get, key), Entry | None)

    def _number(self, entry: Entry | None) -> int:
        return 0 if entry is None else self._record(entry.value).number

    def _record(self, value: bytes) -> _StoredVersion:
        try:
            return _decode(value)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvalidArgument(f"the configuration {self.name!r} is not readable: {error}") from error

    def _checked(self, value: M) -> M:
        if self._validate is not None:
            try:
                self._validate(value)
            except (ValueError, AssertionError) as error:
                raise InvalidArgument(f"{self.name} is not valid: {error}") from error
        return value

    def _feed(self) -> SettingsFeed[M]:
        return current().bindings[SettingsFeed, self]

    def _key(self, here: Coordination) -> str:
        return f"{here.app}/config/{quoted(self.name)}/newest"

    def _past_prefix(self, here: Coordination) -> str:
        return f"{here.app}/config/{quoted(self.name)}/past/"

    def _past(self, here: Coordination, number: int) -> str:
        return f"{self._past_prefix(here)}{number:012}"
