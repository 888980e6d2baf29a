"""The expiry time of a key, stored as a hidden CRDT entry. Of concurrent deadlines, the latest wins."""

from .entries import CrdtDraft, CrdtEntries
from .paths import DEADLINE, STAMP_BYTES


def set_deadline(draft: CrdtDraft, time_s: float) -> None:
    """Let the key expire at a time, in seconds since 1970."""
    draft.put(DEADLINE, max(0, int(time_s * 1000)).to_bytes(STAMP_BYTES))


def drop_deadline(draft: CrdtDraft) -> None:
    """Remove the deadline, so that the key does not expire."""
    draft.drop(draft.entries.at(DEADLINE))


def has_expired(entries: CrdtEntries, now_s: float) -> bool:
    """Return whether the key has an expiry time that has passed."""
    deadlines = entries.at(DEADLINE)
    return bool(deadlines) and max(int.from_bytes(each[3]) for each in deadlines) <= now_s * 1000
