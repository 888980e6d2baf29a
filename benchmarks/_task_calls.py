"""A task for worker processes, which import this module."""

from __future__ import annotations

from coterie import App

__all__ = ["app", "echo", "nothing"]

app = App("bench")


def nothing(number: int) -> int:
    """Do nothing."""
    return number


@app.task(process=True)
def echo(number: int) -> int:
    """Do nothing, in a worker process."""
    return number
