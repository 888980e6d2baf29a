"""Reads the answers to queries that a run has published. They are stored together, in one entry."""

from collections.abc import AsyncIterator
from contextlib import aclosing

from ..codec import record_decoder
from .client import Runs
from .encoding import decode_run
from .watching import watch_changes

_read_entry = record_decoder(dict[str, bytes], "the answers of a workflow to queries")


async def read_answers(runs: Runs, path: str) -> dict[str, bytes]:
    """Return a run's answers, by the name of the query."""
    entry = await runs.store.get(runs.keys.answers(path))
    if entry is None:
        return {}
    return _decode(runs, entry.value)


async def read_answer(runs: Runs, path: str, query: str) -> bytes | None:
    """Return a run's latest answer to a query, or None. Raises `NotFound` if there is no such run."""
    answers = await read_answers(runs, path)
    if not answers:
        await runs.read(path)
    return answers.get(query)


async def follow_answer(runs: Runs, path: str, query: str) -> AsyncIterator[bytes]:
    """Yield a run's answers to a query, until it ends or is parked."""
    last = None
    async with aclosing(watch_changes(runs, path)) as changes:
        async for change in changes:
            if change.value is None:
                continue
            if change.key == runs.keys.answers(path):
                answer = _decode(runs, change.value).get(query)
                if answer is not None and answer != last:
                    last = answer
                    yield answer
            elif change.key == runs.keys.record(path) and decode_run(change.value).is_settled:
                return


def _decode(runs: Runs, value: bytes) -> dict[str, bytes]:
    return {name: runs.payload_hook.decode(stored) for name, stored in _read_entry(value).items()}
