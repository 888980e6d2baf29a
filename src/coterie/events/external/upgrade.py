"""Turns a private group in older data, which Kafka does not know, into Kafka's consumer group of that name.

Only a private group has a plan in the Store. This is not a part of `coterie migrate`, which may be unable to
reach the broker.
"""

from coterie._core.kernel.runtime import Runtime
from coterie._core.storage.commits import erase
from coterie._core.storage.reading import read_all
from coterie.errors import InvalidConfiguration

from ..consuming.progress import read_cursor
from ..storage.keys import TopicKeys
from .consumer_groups import GroupMember


async def check_private_groups(runtime: Runtime, member: GroupMember) -> None:
    """Raise `InvalidConfiguration` if a group is private in this app, and Kafka has a stranger's of its name.

    Joining that group would take events away from its owner.
    """
    for subscription, _ in member.topics.values():
        if not await _private_offsets(runtime, subscription.name):
            continue
        exists = (await member.group.describe()).exists
        # Read again, because another node may have adopted and created the group just now.
        if exists and (offsets := await _private_offsets(runtime, subscription.name)):
            raise InvalidConfiguration(
                f"{subscription!r} was private in Coterie 0.3, but Kafka already has a group {member.name!r}",
                hint="delete Kafka's group if nobody uses it. Otherwise rename your group, and let it "
                f"continue where it was: start={offsets}",
            )


async def adopt_private_groups(runtime: Runtime, member: GroupMember) -> None:
    """Delete the plans of private groups before joining. They continue at their cursors."""
    store = runtime.ports.store
    for subscription, _ in member.topics.values():
        plan = TopicKeys(runtime.app.name).plans + subscription.name
        if await store.get(plan) is not None:
            await erase(store, [plan])


async def _private_offsets(runtime: Runtime, name: str) -> dict[int, int]:
    """Return the offsets of a subscription by partition, or nothing if its group is not private."""
    store = runtime.ports.store
    keys = TopicKeys(runtime.app.name)
    if await store.get(keys.plans + name) is None or await store.get(keys.adopted(name)) is not None:
        return {}
    offsets = {}
    for entry in await read_all(store, f"{keys.cursors}{name}/"):
        cursor = read_cursor(entry.value)
        if cursor.topic_id is None:
            offsets[int(entry.key.rpartition("/")[2])] = cursor.committed
    return offsets
