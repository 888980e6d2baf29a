"""A bank: transactions move money between accounts, and none is made or lost."""

import random
from collections.abc import Iterator

from ..target import ACCOUNTS, OPENING_BALANCE, Target
from ..workload import Action, Client, Promise, Workload


def _actions(rng: random.Random, _client: int) -> Iterator[Action]:
    while True:
        if rng.random() < 0.4:
            yield Action("read")
        else:
            source, target = rng.sample(ACCOUNTS, 2)
            yield Action("transfer", value={"from": source, "to": target, "amount": rng.randint(1, 5)})


async def _perform(client: Client, action: Action, target: Target) -> None:
    move = action.value
    if action.f == "read":
        await client.record(action, target.balances)
    else:
        await client.record(action, lambda: target.transfer(move["from"], move["to"], move["amount"]))


BANK = Workload(
    name="bank",
    actions=_actions,
    final_reads=lambda _begun: [Action("read")],
    perform=_perform,
    promises=(
        Promise(
            name="the total is conserved",
            model="bank",
            options={"initial": dict.fromkeys(ACCOUNTS, OPENING_BALANCE)},
        ),
    ),
    evidence={"transfer": lambda op: op.f == "transfer", "read": lambda op: op.f == "read"},
)
