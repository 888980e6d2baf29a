"""Sync many customers with a CRM, each within the limits of its plan.

docs/how-to/tasks/customers.md is its guide.

python examples/customers.py
coterie run examples/customers.py
coterie queues examples/customers.py
"""

import asyncio
from collections import Counter
from datetime import timedelta

from coterie import App, Retry, Transaction, first, receive, sleep, step
from coterie.errors import RateLimited
from coterie.services import RateLimit

app = App("crm")
summaries = app.map("summaries", str)
events = app.map("events", list[str])
indexes = app.map("indexes", str)
approved = app.signal("approved", bool)

syncs = app.queue("syncs", concurrency=4, per_key=1, per_key_per_s=1, release_while_waiting=True)
model = app.queue("model", per_key=1)
webhooks = app.queue("webhooks", per_key=1)
indexing = app.queue("indexing", per_key=1)
tokens = RateLimit(app, "tokens", rate=1000, per=timedelta(days=1), burst=1000)


class Crm:
    """Stands in for an outside API, which refuses every second request of a customer."""

    def __init__(self) -> None:
        self._requests = Counter[str]()

    async def get(self, customer: str) -> tuple[int, str]:
        self._requests[customer] += 1
        if self._requests[customer] % 2:
            return 429, "1"
        return 200, f"The contacts of {customer}. " * 20


crm = Crm()


async def fetch(customer: str) -> str:
    status, body = await crm.get(customer)
    if status == 429:
        raise RateLimited("the CRM is busy", retry_after_s=float(body))
    return body


@app.task(queue=model)
async def summarize(customer: str, text: str) -> str:
    await tokens.acquire(customer, units=len(text))
    return text.partition(".")[0]  # Ask a language model here.


@app.workflow(queue=syncs)
async def sync(customer: str) -> str:
    text = await step(fetch, customer)
    summary = await step(summarize.options(key=customer), customer, text)
    match await first(receive(approved), sleep(timedelta(days=3))):
        case 0, True:
            await step(publish, customer, summary)
            return "published"
    return "dropped"


async def publish(customer: str, summary: str) -> None:
    await summaries.put(customer, summary)


nightly = app.schedules(sync)


async def set_plan(customer: str, plan: str, hour: int = 3) -> None:
    """Sign a customer up, or change its plan."""
    if plan == "pro":
        await syncs.limit_key(customer, concurrency=3, per_s=10)
    else:
        await syncs.limit_key(customer)
    await nightly.add(customer, customer, cron=f"0 {hour} * * *", attributes={"plan": plan}, replace=True)


@app.transactional
async def record(txn: Transaction, customer: str, event: str) -> None:
    txn.put(events, customer, [*await txn.get(events, customer, []), event])


@app.task(queue=webhooks, retry=Retry(attempts=20))
async def handle_webhook(customer: str, event: str) -> None:
    await record(customer, event)


@app.task(queue=indexing)
async def reindex(customer: str, settings: str) -> None:
    await indexes.put(customer, settings)


async def on_webhook(customer: str, event_id: str, event: str) -> None:
    await handle_webhook.options(id=f"{customer}:{event_id}", key=customer).start(customer, event)


async def on_settings_saved(customer: str, settings: str) -> None:
    await reindex.options(id=customer, key=customer, debounce_s=5).start(customer, settings)


async def main() -> None:
    from coterie.testing import Cluster

    async with Cluster(app, nodes=2) as cluster:
        for customer, plan in ("acme", "pro"), ("bolt", "free"), ("cask", "free"):
            await set_plan(customer, plan)
        await syncs.pause_key("cask")
        await cluster.advance(timedelta(days=1))
        for run in await app.runs(task="sync", status="waiting").find():
            await sync.handle(run.id).signal(approved, True)
        await cluster.run_until_idle()
        print("After one night, with cask paused:", [each.value async for each in summaries.scan()])


if __name__ == "__main__":
    asyncio.run(main())
