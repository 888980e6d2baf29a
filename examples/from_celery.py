"""A typical `tasks.py` of Celery, moved to Coterie. The comments say what each part was.

    coterie run examples/from_celery.py      in place of `celery worker` and `celery beat`
    python examples/from_celery.py           in place of a web program that starts tasks

docs/from-celery.md is the guide.
"""

from __future__ import annotations

import logging

from coterie import App, Retry, gather, step

app = App("newsletter")
mails = app.queue("mails", per_node=4, per_s=10)  # task_routes, --concurrency=4, rate_limit="10/s"
log = logging.getLogger("newsletter")


def deliver(address: str, text: str) -> None:
    """Stand in for a mail server."""
    log.warning("to %s: %s", address, text)


# @app.task(acks_late=True, autoretry_for=(Exception,), max_retries=4, retry_backoff=True)
@app.task(queue=mails, retry=Retry(attempts=5))
def send(address: str, text: str) -> None:
    """Send one mail."""
    deliver(address, text)


# @app.task(time_limit=30)
@app.task(process=True, timeout_s=30)
def render(issue: int) -> str:
    """Return the text of an issue."""
    return f"Issue {issue}"


# A chain of render and a chord: a group of send, and then one more send.
@app.workflow
async def publish(issue: int, readers: list[str]) -> int:
    """Send an issue to all readers, and then tell the editor."""
    text = await step(render, issue)
    await gather(step(send, reader, text) for reader in readers)
    await step(send, "editor@example.org", f"{text} is out")
    return len(readers)


# beat_schedule = {"remind": {"task": "remind", "schedule": crontab(0, 8, day_of_week="mon")}}
@app.cron("0 8 * * mon")
def remind() -> None:
    """Ask for the next issue."""
    send.sync.start("editor@example.org", "The next issue is due")  # send.delay(...)


if __name__ == "__main__":
    run = publish.sync.start(7, ["ada@example.org", "bob@example.org"])
    print(f"sent to {run.result()} readers")  # AsyncResult.get()
