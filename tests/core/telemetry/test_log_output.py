"""What the log handler writes, and what it does when lines repeat or its sink blocks."""

import io
import json
import logging
import threading
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie._core.kernel.secrets import read_secret
from coterie._core.node.settings import resolve
from coterie._core.ports.bindings import Bindings
from coterie._core.ports.context import CURRENT, Call, Metadata, Principal, context_of
from coterie._core.telemetry.log_output import LogFormatter, LogHandler
from coterie._core.telemetry.logs import MAX_GROUPS, ErrorGroups
from coterie._core.telemetry.repeats import LogRateLimiter
from coterie.errors import InvalidConfiguration


class Sink(io.StringIO):
    """A stream with a logger in front of it. It blocks while `flowing` is clear."""

    def __init__(self, form: str = "json", name: str = "shop", **options: Any) -> None:
        super().__init__()
        self.flowing, self.written, self.broken = threading.Event(), threading.Semaphore(0), False
        self.flowing.set()
        self.handler = LogHandler(self, **{"window_s": 600.0} | options)
        self.handler.setFormatter(LogFormatter(form))
        self.log = logging.Logger(name)
        self.log.addHandler(self.handler)

    def write(self, text: str) -> int:
        self.flowing.wait()
        if self.broken:
            raise OSError("no space left")
        size = super().write(text)
        self.written.release()
        return size

    def lines(self) -> list[dict[str, Any]]:
        self.handler.flush()
        return [json.loads(line) for line in self.getvalue().splitlines()]


def test_a_line_has_the_context_of_its_call_and_its_extra_fields() -> None:
    sink = Sink()
    metadata = Metadata(
        context_of({"traceparent": f"00-{'a' * 32}-{'b' * 16}-00"}, Principal("user", "ada"), "r1")
    )
    token = CURRENT.set(Call("shop-1", Bindings(), None, metadata))
    sink.log.info("sold %s", "tea", extra={"pieces": 3, "principal": "forged"})
    CURRENT.reset(token)
    (line,) = sink.lines()
    assert line.pop("time").endswith("Z")
    assert line == {
        "level": "info", "node": "shop-1", "logger": "shop", "message": "sold tea", "pieces": 3,
        "trace_id": "a" * 32, "span_id": "b" * 16, "request_id": "r1", "principal": "user:ada",
    }  # fmt: skip


@given(st.text(st.sampled_from('\n\r\x1b\x9b\x85\u2028\u202e\ud800"\\%é ') | st.characters()))
def test_no_text_can_forge_a_line_or_steer_a_terminal(text: str) -> None:
    error = ValueError(text)
    record = logging.makeLogRecord({"msg": text, "exc_info": (ValueError, error, None), "field": text})
    first, *rest = LogFormatter("text").format(record).split("\n")
    assert first.isprintable()
    assert all(line.startswith("  | ") and line.isprintable() for line in rest)
    (line,) = LogFormatter("json").format(record).splitlines()
    assert not set(line) & set("\x1b\x9b\u202e")
    assert json.loads(line)["message"] == text.encode(errors="backslashreplace").decode()


def test_secrets_are_masked_everywhere(monkeypatch: pytest.MonkeyPatch) -> None:
    sink = Sink()
    monkeypatch.setenv("LOGGED", "old\\swordfish\nnew-swordfish")
    read_secret("a key", env="LOGGED")
    text = "old\\swordfish new-swordfish redis://ada:swordfish@db/0 Bearer swordfish.abc"
    sink.log.error("%r", text, exc_info=KeyError(text), extra={"config": {"key": text}})
    sink.log.error("%d", text)
    sink.log.error("x" * 7992 + "new-swordfish" + "x" * 20_000)  # Where the line is cut.
    lines = sink.lines()
    assert "swor" not in sink.getvalue()
    assert "redis://db/0" in lines[0]["message"]
    assert "cannot be formatted" in lines[1]["message"]
    assert "characters omitted" in lines[2]["message"]


def test_repeated_log_lines_are_counted_and_different_lines_are_not() -> None:
    sink = Sink(name="coterie.test")
    for number in range(100):
        sink.log.warning("%s failed; retrying in %.2f s", "ab"[number % 2], number / 7)
    sink.log.warning("%s failed; retrying in %.2f s", "a", 1.0, exc_info=KeyError())
    found = [(line["message"][0], line.get("repeated")) for line in sink.lines()]
    assert found == [("a", None), ("b", None), ("a", None), ("a", 49), ("b", 49)]


def test_the_repeat_count_is_logged_without_waiting_for_another_line() -> None:
    sink = Sink(window_s=0.01)
    with sink.handler._changed:  # Or the window could end between the two.
        sink.log.warning("again")
        sink.log.warning("again")
    while '"repeated":1' not in sink.getvalue():
        sink.written.acquire()


def test_a_blocked_sink_blocks_no_caller_and_every_line_is_written_or_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(LogHandler, "dropped", 0)
    monkeypatch.setattr(LogHandler, "dropped_at", 0.0)
    sink = Sink(max_queued=5000)
    sink.flowing.clear()
    for number in range(3000):
        sink.log.warning("line %d", number)
    sink.flowing.set()
    *written, last = sink.lines()
    assert len(sink.getvalue()) < 5500
    assert 3000 - len(written) == last["dropped"] == LogHandler.dropped
    sink.broken = True
    sink.log.info("lost")
    sink.lines()
    sink.broken = False
    sink.log.info("works again")
    assert sink.lines()[-1]["dropped"] == 1


def test_error_groups_are_bounded_and_retain_recurring_errors() -> None:
    groups = ErrorGroups("n", lambda: 1.0)
    for number in range(1, 1001):
        for line in (number, 0):
            groups.add(logging.makeLogRecord({"msg": "x" * 2000, "lineno": line}), f"t{number}", "")
    kept = groups.since(0)
    assert (len(kept), groups.dropped) == (MAX_GROUPS, 1001 - MAX_GROUPS)
    assert (kept[-1].count, kept[-1].traces[0], len(kept[-1].traces)) == (1000, "t1000", 10)
    assert len(kept[-1].message) < 600


def test_throttled_logging_allows_one_line_a_minute_for_a_bounded_set_of_reasons() -> None:
    repeats = LogRateLimiter(2)
    assert [repeats.admit(key, 0) for key in "aabc"] == [True, False, True, False]
    assert [repeats.admit("a", now) for now in (59, 60)] == [False, True]


@pytest.mark.parametrize(("name", "value"), [("LEVEL", "loud"), ("LEVEL", "a=b=info"), ("FORMAT", "xml")])
def test_a_wrong_setting_is_refused_with_its_source(name: str, value: str) -> None:
    with pytest.raises(InvalidConfiguration, match=f"{value}.*COTERIE_LOG_{name}"):
        resolve({}, {f"COTERIE_LOG_{name}": value})
