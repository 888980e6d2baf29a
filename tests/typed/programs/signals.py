"""Signals, updates, queries and outputs take literals and unions as well as classes."""

from typing import Literal, assert_type

from coterie import App, Output, Query, Signal, receive
from coterie.types import Update

app = App("typed")

verdict: Signal[Literal["a", "b"]] = app.signal("verdict", Literal["a", "b"])
comment: Signal[str | None] = app.signal("comment", str | None, validate=lambda text: text != "")
phase: Query[Literal["a", "b"]] = app.query("phase", Literal["a", "b"])
lines: Output[str | None] = app.output("lines", str | None)
rename: Update[str | None, Literal["a", "b"]] = app.update("rename", str | None, answer=Literal["a", "b"])

assert_type(app.signal("signal", int), Signal[int])
assert_type(app.query("query", list[int]), Query[list[int]])
assert_type(app.output("output", str), Output[str])
assert_type(app.update("update", int, answer=bool), Update[int, bool])


@app.workflow
async def review() -> None:
    assert_type(await receive(verdict), Literal["a", "b"])
    phase.set("c")  # wrong
