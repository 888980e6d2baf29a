"""Keeps the fields that a later version of an application has added, when an earlier one rewrites a value."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import takewhile
from types import EllipsisType
from typing import Any

import msgspec

from .descriptions import UNSET_KEY, parts
from .hooks import UNENCODABLE, UNREADABLE, encode_hook
from .tags import as_plain_data, is_sealed, sealed, unsealed
from .unknown import Find, field_finder
from .values import Codec

_NEAR = 8
"""How many neighbouring list elements are searched for the previous state of a changed element."""
_MAX_TRACKED_KEYS = 10_000
"""The maximum number of keys that a map remembers as possibly having unknown fields."""
_decode = msgspec.msgpack.Decoder().decode
_encode = msgspec.msgpack.Encoder().encode
_canonical = msgspec.msgpack.Encoder(enc_hook=encode_hook, order="deterministic").encode


class UnknownFields:
    """Preserves the fields that this version does not know when a stored value of one type is rewritten."""

    def __init__(self, codec: Codec[Any]) -> None:
        self._codec = codec
        self._tags = frozenset(_tags(codec))
        self.places: dict[str, None] = {}
        """The keys of the most recently read entries that have unknown fields."""
        # Built on first use, because a model may refer to types that are defined later.
        self._find: Find | EllipsisType | None = ...

    def note(self, key: str, stored: bytes, value: object) -> None:
        """Remember whether the entry `key`, which was read as `value`, has unknown fields."""
        places = self.places
        if places:
            places.pop(key, None)
        try:
            if self._codec.has_all_of(stored, value):
                return
            if self._find is ...:
                self._find = field_finder(self._codec.info, trust_validators=False)
            if self._find is None or not self._find(as_plain_data(stored)):
                # The stored value only lacks fields of this version, or has a set in a different order.
                return
        except (*UNREADABLE, *UNENCODABLE):
            pass  # The data cannot be inspected without its type, so assume that it has unknown fields.
        places[key] = None
        if len(places) > _MAX_TRACKED_KEYS:
            del places[next(iter(places))]

    def keep(self, stored: bytes, written: bytes) -> bytes:
        """Return `written`, a value's new encoding, plus the unknown fields of its old encoding `stored`.

        An old and a new object are matched if they are in the same field or under the same key. In a list, an
        element is matched with an equal old element or, failing that, with the most similar old element near
        the same position.
        """
        if not self._codec.has_objects:
            return written
        try:
            value = self._codec.read(stored)
            if self._codec.has_all_of(stored, value):
                return written
            known = self._codec.encode_unchecked(value)
            merged = _encode(self._merge(*(_decode(unsealed(each)) for each in (stored, known, written))))
            return sealed(merged) if is_sealed(stored) or is_sealed(written) else merged
        except (*UNREADABLE, *UNENCODABLE):
            return written  # This version cannot read the old value, so the new value replaces it.

    def _merge(self, old: object, known: object, new: object) -> object:
        """Return `new` plus the fields that `old` has and `known` lacks.

        `known` is `old` after a round trip through this version's type.
        """
        if isinstance(old, dict) and isinstance(known, dict) and isinstance(new, dict):
            if any(
                new.get(name) != value for name, value in known.items() if _is_tag(self._tags, name, value)
            ):
                return new  # The object is now of a different class, so the old fields do not apply.
            merged = {name: value for name, value in old.items() if name not in known}
            for name, value in new.items():
                same = name in old and name in known
                merged[name] = self._merge(old[name], known[name], value) if same else value
            return merged
        if isinstance(old, list) and isinstance(known, list) and isinstance(new, list):
            if len(old) == len(known):
                return self._merge_list(old, known, new)
            if len(old) > len(known) == len(new):  # The fields of an object that is encoded as an array.
                return [*map(self._merge, old, known, new, strict=False), *old[len(known) :]]
        return new

    def _merge_list(self, old: list[object], known: list[object], new: list[object]) -> list[object]:
        if old == known:
            return new
        former = _match_elements(known, new)
        merged = []
        for item, at in zip(new, former, strict=True):
            # The elements of a set may be in another order.
            whole = None
            if at is not None:
                whole = next((each for each in (old[at], *old) if _covers(each, known[at])), None)
            merged.append(item if at is None or whole is None else self._merge(whole, known[at], item))
        return merged


def _tags(codec: Codec[Any]) -> list[tuple[str, object]]:
    """Return the tags of a type: the (field, value) pairs that tell its classes apart."""
    found: list[tuple[str, object]] = []
    for part in parts(codec.info, in_models=True):
        if isinstance(part, msgspec.inspect.StructType) and part.tag_field is not None:
            found.append((part.tag_field, part.tag))
        if isinstance(part, msgspec.inspect.Field) and isinstance(part.type, msgspec.inspect.LiteralType):
            found += [(part.encode_name, value) for value in part.type.values if len(part.type.values) == 1]
    return found


def _is_tag(constants: frozenset[tuple[str, object]], name: object, value: object) -> bool:
    return isinstance(value, (str, int)) and (name, value) in constants


def _match_elements(known: Sequence[object], new: Sequence[object]) -> list[int | None]:
    """Return, for each element of `new`, the index of its match in `known`, or None if it was added."""
    places: defaultdict[bytes, list[int]] = defaultdict(list)
    for place, item in enumerate(known):
        places[_canonical(item)].append(place)
    former: list[int | None] = []
    follows = 0
    for item in new:
        same = places[_canonical(item)]
        if not same:
            former.append(None)
            continue
        # Among equal elements, prefer the first that comes after the previous element's match.
        behind = bisect_left(same, follows)
        place = same.pop(behind if behind < len(same) else 0)
        former.append(place)
        follows = place + 1
    taken = {at for at in former if at is not None}
    follows = 0
    for index, item in enumerate(new):
        if (at := former[index]) is None:
            near = range(follows, min(follows + _NEAR, len(known)))
            free = list(takewhile(lambda at: at not in taken, near))
            best = max(free, key=partial(_count_equal_fields, known, item), default=None)
            in_place = best == index and len(known) == len(new)
            if best is not None and (in_place or _count_equal_fields(known, item, best)):
                former[index] = at = best
                taken.add(at)
        if at is not None:
            follows = at + 1
    return former


def _count_equal_fields(known: Sequence[object], other: object, at: int) -> int:
    """Return how many fields of the object `known[at]` are equal in `other`."""
    one = known[at]
    if not isinstance(one, dict) or not isinstance(other, dict):
        return 0
    return sum(name in other and other[name] == value for name, value in one.items())


def _covers(old: object, known: object) -> bool:
    """Return whether `known` may be `old` without some fields, and with the defaults of others."""
    if isinstance(old, dict) and isinstance(known, dict):
        return all(_covers(old[name], known[name]) for name in (known.keys() & old.keys()) - {UNSET_KEY})
    if isinstance(old, list) and isinstance(known, list):
        return len(old) >= len(known) and all(map(_covers, old, known, strict=False))
    return bool(old == known)
