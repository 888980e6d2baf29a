"""Finds races in a project with Django or SQLAlchemy, with the project's own tests as the workload.

It checks one invariant: two calls at once end as they would one after the other.

`clients` intercepts the requests and eager Celery tasks of a test, and `session` decides which are worth
trying. `search` then runs a call in several *orders*: alone, twice in a row, and with a second call that
overtakes the first just before a write, a lock or a message. That point is a *crossing*. `outcomes` compares
the results, and `report` prints them.

A *trial* runs one order, in a fork of the test (`forks`, `trial`) that cannot reach the outside (`sandbox`).
The fork sends its SQL to the test's process (`connection`), which executes it and rolls it back (`database`).
`locks` makes that one connection behave as two do under READ COMMITTED. Only `clients` and `orms` know a
framework.

Start reading at `search`.
"""

from collections.abc import Callable

lazy from .functions import find_harmful_races

__all__ = ["race"]


def race(first: Callable[[], object], second: Callable[[], object] | None = None) -> None:
    """Assert that two functions, called at once, end as they would one after the other, in either order.

        race(lambda: pay(order.pk), lambda: cancel(order.pk))

    Call it in a test that may use its database, through Django or SQLAlchemy. Let each function load its own
    model instances, as separate processes would. The test then continues as if neither function had run.

    Args:
        first: A function without arguments.
        second: Another one. By default, `first` races against itself.

    Raises:
        AssertionError: There are harmful races. The message reports them.
        Unsupported: The functions could not be tried, because they write nothing, hang, or reach outside the
            test.
    """
    __tracebackhide__ = True

    report = find_harmful_races(first, second or first)
    if report:
        raise AssertionError(report)
