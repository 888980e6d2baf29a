"""Quorum calls send one call to several nodes concurrently, and return the result that enough agree on.

This is a quorum read as in Gifford, "Weighted Voting for Replicated Data" (SOSP 1979), but without versions.
It is meant for methods that return node-local data, such as the contents of a replica.
"""

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple, Self

import msgspec

from coterie._core.codec.digests import canonical
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.ports.wire import Failure
from coterie.errors import (
    Conflict,
    CoterieError,
    DeadlineExceeded,
    InvalidArgument,
    Outcome,
    Unavailable,
    outcome_of,
)

from ..spec import MethodSpec
from .remote import PendingCall, Remote, is_answer
from .routing import Peer

_MAX_NODES = 64
_MAX_SHOWN_CHARS = 80
"""The most characters of each node's response that an error message includes."""


class Quorum(msgspec.Struct, frozen=True):
    """How many nodes are called (`of`), and how many must give the same response (`agreeing`)."""

    agreeing: int
    of: int

    def __post_init__(self) -> None:
        if not 1 <= self.agreeing <= self.of <= _MAX_NODES:
            raise InvalidArgument(
                f"a quorum must ask 1 to {_MAX_NODES} nodes, and require between one and all of them to "
                f"agree, got {self.agreeing} of {self.of}",
                hint="for instance client.quorum(2, of=3)",
            )

    def check(self, method: MethodSpec) -> None:
        """Raise `InvalidArgument` if the method cannot be called by a quorum."""
        if method.streaming:
            raise InvalidArgument(f"{method.target} is a stream, so it cannot use a quorum")
        if method.keeps_replies:
            raise InvalidArgument(
                f"{method.target} stores its replies, so all nodes would return the first node's reply",
                hint="use a quorum only for methods that read their node's own data, without side effects",
            )


class Replicated:
    """A base class for services that makes `client.quorum(2, of=3)` known to type checkers.

    At run time, every client has that method. The function `coterie.services.quorum(client, 2, of=3)` is
    typed for any service, without this base class.
    """

    if TYPE_CHECKING:

        def quorum(self, agreeing: int, *, of: int) -> Self:
            """Return a client that calls `of` nodes and returns the first result shared by `agreeing`."""
            raise NotImplementedError


class _Vote(NamedTuple):
    """One node's response, or the error that prevented a response. Equal responses have equal keys."""

    key: object = None
    value: object = None
    error: Exception | None = None
    """The declared error that the node responded with, or the reason why the node did not respond."""

    @property
    def answered(self) -> bool:
        return self.key is not None

    def __str__(self) -> str:
        if self.error is None:
            text = f"answered {self.value!r}"
        else:
            text = f"{'answered' if self.answered else 'gave no answer:'} {type(self.error).__name__}: "
            text += self.error.message if isinstance(self.error, CoterieError) else str(self.error)
        if len(text) <= _MAX_SHOWN_CHARS:
            return text
        return text[: _MAX_SHOWN_CHARS - 3] + "..."


async def call_quorum(remote: Remote, call: PendingCall, quorum: Quorum) -> object:
    """Call `quorum.of` nodes once each; return or raise the first response that `quorum.agreeing` share.

    Requests that are still in flight at that point are cancelled. Without such an agreement, this raises an
    error that lists each node's response:

    - `Conflict` if enough nodes responded, but their responses differ;
    - `DeadlineExceeded` if too few responded in time;
    - `Unavailable` if too few could be reached. If there are fewer nodes than `quorum.of`, none is called.
    """
    peers = await remote.several(call, quorum.of)
    tasks = {
        asyncio.create_task(_vote(remote, call, peer), name=f"coterie-quorum {peer.address}"): peer
        for peer in peers
    }
    votes: dict[str, _Vote] = {}
    count: Counter[object] = Counter()
    running = list(tasks)
    try:
        while running and max(count.values(), default=0) + len(running) >= quorum.agreeing:
            await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            # `asyncio.wait` returns unordered sets, which would make a simulation nondeterministic.
            done = [task for task in running if task.done()]
            running = [task for task in running if not task.done()]
            for task in done:
                vote = votes[tasks[task].address] = task.result()
                if not vote.answered:
                    continue
                count[vote.key] += 1
                if count[vote.key] >= quorum.agreeing:
                    return _decided(vote)
    finally:
        await cancel_and_wait(running)
    raise _no_quorum_error(call.plan.method, quorum, votes, peers)


async def _vote(remote: Remote, call: PendingCall, peer: Peer) -> _Vote:
    method = call.plan.method
    try:
        value = method.decode_result(await remote.attempt(call, peer))
    except Failure as failure:
        error = remote.error_of(failure)
        if is_answer(failure):
            return _Vote((failure.code, failure.message, failure.detail), None, error)
        return _Vote(error=error)
    except CoterieError as error:
        return _Vote(error=error)
    return _Vote(canonical(value), value)


def _decided(vote: _Vote) -> object:
    if vote.error is not None:
        raise vote.error
    return vote.value


def _no_quorum_error(
    method: MethodSpec, quorum: Quorum, votes: dict[str, _Vote], peers: list[Peer]
) -> CoterieError:
    said = "; ".join(f"{peer.address} {votes.get(peer.address, 'was cancelled')}" for peer in peers)
    message = (
        f"{method.target}: fewer than {quorum.agreeing} of {quorum.of} nodes gave the same answer: {said}"
    )
    errors = [vote.error for vote in votes.values() if not vote.answered]
    certain = len(errors) == len(peers) and all(
        error is not None and outcome_of(error) is Outcome.NOT_APPLIED for error in errors
    )
    outcome = Outcome.NOT_APPLIED if certain else Outcome.UNKNOWN
    if len(peers) - len(errors) >= quorum.agreeing:  # Enough nodes responded, but they disagree.
        return Conflict(message, outcome=outcome)
    if any(isinstance(error, DeadlineExceeded) for error in errors):
        return DeadlineExceeded(message, outcome=outcome)
    return Unavailable(message, outcome=outcome)
