"""The table of promises: every place where user code runs, written in every style, with every kind of data.

Each cell is a few lines of source, which commit, start a task, publish an event, fail once, and run again.
To cover another place, style or kind of data, add a line here. `program.py` runs all cells.
"""

import itertools
from fnmatch import fnmatch
from textwrap import dedent, indent
from typing import NamedTuple

from coterie.errors import Unavailable


class Place(NamedTuple):
    """`source` declares `$function`, and `run` makes it run. `$name` is the name of the cell."""

    source: str
    run: str
    parameters: str = "item: str"
    has_hooks: bool = True
    error: type[Exception] = ConnectionError
    """An error after which this place runs the function again."""
    with_transaction: str = ""
    """The parameters of a function to which this place passes a transaction on maps, if it can."""


def _in_workflow(body: str) -> Place:
    source = f"$function\n@app.workflow\nasync def $name_flow() -> None:\n    {body}"
    return Place(source, "await $name_flow.start()")


def _handler(subscribe: str, parameters: str) -> Place:
    source = f"$name_topic = topic('$name')\n@$name_topic.{subscribe}(group='all', retry=RETRY)\n$function"
    return Place(
        source, "await $name_topic.publish('tea')", parameters, with_transaction=f"{parameters}, txn"
    )


def _method(head: str, client: str) -> Place:
    source = f"{head}\n    @idempotent\n    $function"
    return Place(
        source, f"await call_twice({client}.$name)", "self, item: str", has_hooks=False, error=Unavailable
    )


PLACES = {
    "task": Place("@app.task(retry=RETRY)\n$function", "await $name.start('tea')"),
    "process": Place("@app.task(retry=RETRY, process=True)\n$function", "await $name.start('tea')"),
    "batch": Place("@app.task(retry=RETRY)\n$function", "await $name.map(['tea'])"),
    "step": _in_workflow("await step($name, 'tea', retry=RETRY)"),
    "undo": _in_workflow("await step(reserve, 'tea', undo=$name, retry=RETRY); raise SoldOut"),
    "schedule": Place("@app.every(YEAR_S, policy=TWICE)\n$function", "await $name.trigger()", ""),
    "handler": _handler("subscribe", "item: str"),
    "event_handler": _handler("subscribe_events", "item: Event[str]"),
    "batch_handler": _handler("subscribe_many", "item: list[str]"),
    "view": Place(
        "$function\n$name_topic = topic('$name')\nview($cell, $name_topic, $name)",
        "await $name_topic.publish('tea')",
        has_hooks=False,
        error=Unavailable,
        with_transaction="txn, key: str, total: int",
    ),
    "service": _method("@service(app, policy=PATIENT)\nclass $name_Service:", "client(app, $name_Service)"),
    "actor": _method(
        "@actor(app, policy=PATIENT)\nclass $name_Actor(Actor[int]):", "client(app, $name_Actor).for_key('a')"
    ),
    "celery": Place(
        "@celery_task($cell)\n$function",
        "await asyncio.to_thread($name.delay, 'tea')",
        has_hooks=False,
    ),
}

_AWAITED = "await start.start($cell); await events.publish($cell); fail_once($cell)"
_BLOCKING = "start.sync.start($cell); events.sync.publish($cell); fail_once($cell)"
_WHOLE = "$transaction\n$def $name($session$parameters) -> None:\n    with watched($cell):\n        "
_WHOLE += "$await$data_write($session$cell); $await$data_send($session$cell)"


def _calling(head: str, *statements: str) -> str:
    return f"{head} $name($parameters) -> None:\n    with watched($cell):\n" + indent(
        "\n".join(statements), " " * 8
    )


STYLES = {
    "awaited": _calling("async def", "await $data_commit($cell, $item)", _AWAITED),
    "on_a_thread": _calling(
        "async def", "await asyncio.to_thread($data_commit.sync, $cell, $item)", _AWAITED
    ),
    "plain": _calling("def", "$data_commit($cell, $item)", _BLOCKING),
    "sync": _calling("def", "$data_commit.sync($cell, $item)", _BLOCKING),
    "in_atomic": _calling("def", "with atomic(): $data_commit($cell, $item)", _BLOCKING),
    "given": "async def $name($given) -> None:\n    with watched($cell):\n        "
    "await maps_write(txn, $cell); await maps_send(txn, $cell); fail_once($cell)",
    "stacked": _WHOLE + "; fail_once($cell)",
    "wrapped": "@$data_failing_afterwards($cell)\n" + _WHOLE,
    "nested": _WHOLE.replace("$data_write($session$cell)", "$data_commit($cell, $item)")
    + "; fail_once($cell)",
}
"""A function either calls a transaction, or is one. `wrapped` has a decorator that fails after the commit."""


class Data(NamedTuple):
    transaction: str
    session: str
    is_async: bool


DATA = {
    "django": Data("@django_db.transaction", "", is_async=False),
    "alchemy": Data("@alchemy_db.transaction", "session, ", is_async=False),
    "aio": Data("@aio_db.transaction", "session, ", is_async=True),
    "maps": Data("@app.transactional", "session, ", is_async=True),
}

ONCE = "once"
EXCEPTIONS = [
    # Cells as `place/style/data`, and a pattern for what happens in them. The first row that matches wins.
    # A place refuses a way of writing.
    ("process/sync/*", "refused: a worker process cannot use handles*"),
    ("process/plain/django process/plain/alchemy process/in_atomic/*", "refused: * so it has no journal*"),
    ("process/wrapped/django process/wrapped/alchemy", "refused: * so it has no journal*"),
    ("process/plain/*", "refused: * is for async code*"),
    ("process/*", "refused: with process=True, * must be a plain `def` function"),
    ("batch/stacked/maps", ONCE),
    ("batch/nested/maps", "refused: a transaction must have no effects outside its commit*"),
    ("batch/stacked/* batch/nested/*", "refused: * is a SQL transaction, which map does not support"),
    ("view/given/maps", ONCE),
    ("view/in_atomic/django", "refused: You cannot call this from an async context*"),
    ("view/sync/* view/plain/maps", "refused: .sync would block the event loop*"),
    ("view/*", "refused: a transaction must have no effects outside its commit*"),
    ("service/stacked/maps service/wrapped/maps service/nested/maps", "refused: * 'self' has no type*"),
    ("actor/stacked/maps actor/wrapped/maps actor/nested/maps", "refused: * 'self' has no type*"),
    ("service/stacked/* service/nested/* actor/stacked/* actor/nested/*", "refused: * be a public method"),
    ("service/wrapped/* actor/wrapped/aio", "refused: * its arguments cannot be encoded"),
    ("actor/awaited/* actor/on_a_thread/*", ONCE),
    ("actor/*", "refused: * is not `async def`"),
    ("celery/stacked/aio celery/stacked/maps celery/nested/aio celery/nested/maps", "refused: * async code*"),
    ("celery/in_atomic/django", "refused: * within an open one; unfinished; 1 commits, 1 starts, 1 events"),
    # A way of writing is refused everywhere.
    ("*/plain/aio */plain/maps", "refused: * is for async code, and would do nothing here"),
    ("*/in_atomic/django", "refused: * cannot run within an open one"),
    ("*/nested/alchemy */nested/aio", "refused: * another @db.transaction function cannot call it"),
    ("*/nested/maps", "refused: a transaction must have no effects outside its commit*"),
    # The contract excepts a Celery task: only its SQL transactions happen once, with what they send.
    ("celery/stacked/* celery/nested/django celery/wrapped/django celery/wrapped/a*", ONCE),
    ("celery/*/maps", "2 commits, 2 starts, 2 events"),
    ("celery/*", "1 commits, 2 starts, 2 events"),
]


class Cell(NamedTuple):
    place: str
    style: str
    data: str

    def __str__(self) -> str:
        return "/".join(self)

    @property
    def exists(self) -> bool:
        """Whether this combination can be written at all."""
        if self.style == "given":
            return self.data == "maps" and bool(PLACES[self.place].with_transaction)
        return self.style != "in_atomic" or self.data == "django"

    @property
    def expected(self) -> str:
        """What the contract promises for this cell."""
        matching = (outcome for patterns, outcome in EXCEPTIONS if self._matches(patterns))
        return next(matching, ONCE)

    def _matches(self, patterns: str) -> bool:
        return any(fnmatch(str(self), pattern) for pattern in patterns.split())

    def source(self) -> str:
        """Return the cell's declarations, and the function `run` that sets it off."""
        place = PLACES[self.place]
        data = DATA[self.data]
        lines = [_with_function(line, STYLES[self.style]) for line in dedent(place.source).splitlines()]
        source = "\n".join([*lines, f"async def run() -> None:\n    {place.run}\n"])
        values = {
            "name": "_".join(self),
            "cell": repr(str(self)),
            "parameters": place.parameters,
            "given": place.with_transaction,
            "item": "item" if self.place == "event_handler" else "None",
            "transaction": data.transaction,
            "session": data.session,
            "data": self.data,
            "def": "async def" if data.is_async else "def",
            "await": "await " if data.is_async else "",
        }
        for name, value in values.items():
            source = source.replace(f"${name}", value)
        return source


def _with_function(line: str, function: str) -> str:
    margin, found, _ = line.partition("$function")
    return indent(function, margin) if found else line


CELLS = [cell for cell in itertools.starmap(Cell, itertools.product(PLACES, STYLES, DATA)) if cell.exists]
