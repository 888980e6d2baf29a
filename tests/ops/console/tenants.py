"""A service with many customers, and a task that hangs, for `test_customer_pages.py`."""

import time

from coterie import App
from coterie._core.node import hangs

hangs._GRACE_S = hangs._WITHOUT_TIMEOUT_S = 0.5
app = App("tenants")
syncs = app.queue("syncs", concurrency=4, per_key=1, per_key_per_s=100)


@app.task(queue=syncs)
def sync(seconds: float = 0) -> None:
    time.sleep(seconds)


if __name__ == "__main__":
    for number in range(3):
        sync.options(key="acme", id=f"acme-{number}").sync.start(3600)
    sync.options(key="bolt", id="later", after_s=3600).sync.start()
