"""What streams promise is judged without test code: what is right passes, and what is wrong is found."""

import itertools

import pytest
from lab.judges.history import judge

from coterie.errors import Unavailable
from coterie.testing.simulation import Verdict
from coterie.testing.simulation.program.recording.entries import ObservedStream
from coterie.testing.simulation.program.recording.history import SimulationHistory

from .test_campaign import explored

pytestmark = pytest.mark.ci


class Book(SimulationHistory):
    def __init__(self) -> None:
        ticks = itertools.count()
        super().__init__("shop", lambda: next(ticks))

    def streaming(self, *items: bytes, handlers: int = 1) -> ObservedStream:
        """Begin a stream of which `items` were sent."""
        streamed = self.stream("client", "Numbers.count", "node-1")
        for _ in range(handlers):
            ran = self.begin("node-1", "handle", "Numbers.count")
            streamed.handled.append(ran)
        streamed.under_way.extend(items)
        return streamed

    def end(self, streamed: ObservedStream) -> None:
        self.ok(streamed.noted, streamed.received)
        streamed.check_complete()

    def sentence(self) -> str | None:
        broken = judge(self)
        return None if broken is None else f"{broken.promise}: {broken.sentence}"


@pytest.mark.parametrize(
    ("came", "wrong"),
    [
        ((b"a", b"b"), None),
        ((b"b",), "item 1 was not the next that had been sent"),
        ((b"a", b"a"), "item 2 was not the next that had been sent"),
        ((b"a", b"b", b"c"), "item 3 was received but never sent"),
        ((b"a",), "it ended after 1 items, before the sender finished"),
    ],
)
def test_received_stream_items_must_be_those_that_were_sent(
    came: tuple[bytes, ...], wrong: str | None
) -> None:
    book = Book()
    streamed = book.streaming(b"a", b"b")
    streamed.sent_all = True
    for item in came:
        streamed.got(item)
    book.end(streamed)
    what = "streams: the stream Numbers.count from node-1 to client is not what was sent: "
    assert book.sentence() == (None if wrong is None else what + wrong)


def test_an_end_that_the_handler_did_not_make_is_found() -> None:
    book = Book()
    book.end(book.streaming())
    assert "before the sender finished" in str(book.sentence())
    book = Book()
    book.end(book.streaming(handlers=0))
    assert "came to an end that no handler made" in str(book.sentence())


def test_two_handlers_of_one_stream_are_found() -> None:
    book = Book()
    book.streaming(handlers=2)
    assert "reached its handler twice: on node-1, node-1" in str(book.sentence())


def test_an_abandoned_or_broken_stream_is_not_a_violation() -> None:
    book = Book()
    book.streaming(b"a", b"b").got(b"a")
    broken_off = book.streaming(b"a")
    book.error(broken_off.noted, Unavailable("gone"))
    assert book.sentence() is None


@pytest.mark.nightly
def test_streams_keep_their_promises() -> None:
    progress = explored("streaming:app", 6, duration_s=20.0).progress
    assert progress.verdicts == {Verdict.OK: 6}
    assert progress.idle() == []
