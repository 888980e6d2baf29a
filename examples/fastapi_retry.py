"""Orders on FastAPI. One fails after its card was charged, and a retry finishes it without charging again.

    pip install fastapi uvicorn
    uvicorn --app-dir examples fastapi_retry:api      the web server, with a node in it
    curl -X PUT 'localhost:8000/orders/1?coupon=expired'
    curl -X POST localhost:8000/orders/1/review/approve
    curl localhost:8000/orders/1                      "failed", because it has no address
    curl -X PUT localhost:8000/orders/1/address --json '"1 Tea Lane"'
    curl -X POST localhost:8000/orders/1/retry
    curl localhost:8000/orders/1                      "done", and the server has printed one charge

The runs are stored in SQLite, so you can restart the server between any two requests.
"""

from datetime import timedelta
from typing import Annotated, Literal

from fastapi import Body, FastAPI, Request
from fastapi.responses import JSONResponse

from coterie import App, Retry, RunStatus, Signal, current_run, receive, sleep, step
from coterie.errors import Conflict, FinalError, KeyReused, NotFound

Verdict = Literal["approve", "reject"]
PRICE_CENTS = 1000
COUPON_CENTS = {"welcome": 200}

app = App("fastapi-retry")
addresses = app.map("addresses", str)
reviewed: Signal[Verdict] = app.signal("reviewed", Verdict)


async def look_up_discount(coupon: str) -> int:
    """Return the value of a coupon, or raise `KeyError`."""
    return COUPON_CENTS[coupon]


async def charge(order: str, cents: int) -> None:
    """Charge the card. A real shop would send `step_key()` to its bank as the idempotency key."""
    print(f"charged {cents} cents for order {order}", flush=True)


@app.task
async def ship(order: str) -> None:
    """Send the parcel. Without an address, further attempts would not help."""
    if (address := await addresses.get(order)) is None:
        raise FinalError(f"order {order} has no address")
    print(f"shipped order {order} to {address}", flush=True)


@app.task
async def survey(order: str) -> None:
    """Ask the customer for feedback."""
    print(f"how was order {order}?", flush=True)


@app.workflow
async def checkout(coupon: str) -> None:
    """Wait for a review, charge the card, and ship."""
    order = current_run().id
    try:
        discount = await step(look_up_discount, coupon, retry=Retry(attempts=1))
    except KeyError:
        discount = 0
    if await receive(reviewed) == "reject":
        return
    await step(charge, order, PRICE_CENTS - discount)  # No `undo`: an undone run cannot be retried.
    await sleep(timedelta(milliseconds=10))  # Or an hour, in which the customer can change the address.
    await step(ship.options(id=order), order)  # A child, for which the checkout waits.
    await step(survey.options(after_s=86400).start, order)  # An independent run.


api = FastAPI(lifespan=app.asgi().lifespan)


@api.exception_handler(NotFound)
@api.exception_handler(Conflict)
@api.exception_handler(KeyReused)
async def refuse(_request: Request, error: Exception) -> JSONResponse:
    """Report a caller's mistake, which FastAPI would otherwise answer with status 500."""
    return JSONResponse({"detail": str(error)}, 404 if isinstance(error, NotFound) else 409)


@api.put("/orders/{order}")
async def place(order: str, coupon: str = "") -> None:
    """Start the checkout. Repeating the request starts no second one."""
    await checkout.options(id=order).start(coupon)


@api.get("/orders/{order}")
async def status(order: str) -> RunStatus:
    """Return the state of the checkout, and its last error."""
    return await checkout.handle(order).status()


@api.post("/orders/{order}/review/{verdict}")
async def review(order: str, verdict: Verdict) -> None:
    """Approve or reject the order."""
    await checkout.handle(order).signal(reviewed, verdict)


@api.put("/orders/{order}/address")
async def set_address(order: str, address: Annotated[str, Body()]) -> None:
    """Store where the parcel goes."""
    await addresses.put(order, address)


@api.post("/orders/{order}/retry")
async def retry(order: str) -> None:
    """Continue a failed checkout at the step that failed."""
    await checkout.handle(order).retry()
