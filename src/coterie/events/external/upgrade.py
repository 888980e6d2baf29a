"""Checks the consumer groups of release 0.3, which were unknown to Kafka unless they had `native=True`.

This is not a migration, because it needs the broker, which `coterie migrate` may not reach.
"""

from __future__ import annotations

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Commit, Put
from coterie._core.storage.commits import erase
from coterie._core.storage.reading import read_all
from coterie.errors import InvalidConfiguration

from ..consuming.progress import read_cursor
from ..storage.keys import TopicKeys
from .consumer_groups import GroupMember

__all__ = ["adopt_private_groups", "check_private_groups"]


async def check_private_groups(runtime: Runtime, member: GroupMember) -> None:
    """Raise `InvalidConfiguration` if a group that exists on the broker was private in this app.

    Joining it would take events away from its owner. Only a private group has a plan in the Store.
    """
    store = runtime.ports.store
    keys = TopicKeys(runtime.app.name)
    for subscription, _ in member.topics.values():
        plan = keys.plans + subscription.name
        if await store.get(plan) is None or not (await member.group.describe()).exists:
            continue
        offsets = {}
        for entry in await read_all(store, f"{keys.cursors}{subscription.name}/"):
            cursor = read_cursor(entry.value)
            if cursor.topic_id is None:
                offsets[int(entry.key.rpartition("/")[2])] = cursor.committed
        # Check the mark last, because another node may have created the group just now.
        if offsets and await store.get(keys.adopted(subscription.name)) is None:
            raise InvalidConfiguration(
                f"{subscription!r} was private in Coterie 0.3, but Kafka already has a group {member.name!r}",
                hint="delete Kafka's group if nobody uses it. Otherwise replay your dead letters, stop all "
                f"nodes of 0.3, and rename the group with the offsets that are shown then: start={offsets}",
            )


async def adopt_private_groups(runtime: Runtime, member: GroupMember) -> None:
    """Mark a private group as this app's before joining, so that no other node takes it for a stranger's.

    Deleting its plan is not enough: the remaining nodes of 0.3 write that again.
    """
    store = runtime.ports.store
    keys = TopicKeys(runtime.app.name)
    for subscription, _ in member.topics.values():
        plan = keys.plans + subscription.name
        if await store.get(plan) is not None:
            await store.commit(Commit((Put(keys.adopted(subscription.name), b""),)))
            await erase(store, [plan])
