"""Refuses the consumer groups of release 0.3, which were unknown to Kafka unless they had `native=True`.

A node of release 0.4 turns such a group into Kafka's own, and marks it as adopted.
"""

from coterie._core.kernel.runtime import Runtime
from coterie._core.storage.reading import read_all
from coterie.errors import InvalidConfiguration

from ..consuming.progress import read_cursor
from ..storage.keys import TopicKeys
from .consumer_groups import GroupMember


async def refuse_private_groups(runtime: Runtime, member: GroupMember) -> None:
    """Raise `InvalidConfiguration` if a group was private in this app, and has not been adopted.

    Kafka may have a stranger's group of that name. Only a private group has a plan in the Store.
    """
    store = runtime.ports.store
    keys = TopicKeys(runtime.app.name)
    for subscription, _ in member.topics.values():
        if await store.get(keys.plans + subscription.name) is None:
            continue
        cursors = await read_all(store, f"{keys.cursors}{subscription.name}/")
        has_old_cursors = any(read_cursor(each.value).topic_id is None for each in cursors)
        if has_old_cursors and await store.get(keys.adopted(subscription.name)) is None:
            raise InvalidConfiguration(
                f"{subscription!r} last ran on Coterie 0.3, where it was not a consumer group of Kafka",
                hint="install Coterie 0.4, and run a node until the group has joined Kafka. Then install "
                "this release",
            )
