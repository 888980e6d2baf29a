"""A task for worker processes, which import this module."""

from coterie import App

app = App("bench")


def nothing(number: int) -> int:
    """Do nothing."""
    return number


@app.task(process=True)
def echo(number: int) -> int:
    """Do nothing, in a worker process."""
    return number


@app.task(process=True)
def spin(rounds: int) -> int:
    """Keep a processor busy."""
    return sum(number % 7 for number in range(rounds))
