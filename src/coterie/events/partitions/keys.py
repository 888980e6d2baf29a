"""The keys that record in the Store which member owns a partition. A unit is anything that has partitions.

group/plan/<unit>               which member should own each partition
group/pin/<unit>/<partition>    a member that overrides the plan for one partition; the entry expires
group/owner/<unit>/<partition>  the member that owns the partition; the entry expires with its lease
"""

MOSTLY_IDLE = "-"
"""The name prefix (`-/...`) of internal work such as outbox relays, which is balanced separately."""


class GroupKeys:
    """Builds the Store keys for the partition plans and owners of one extension, such as topics."""

    def __init__(self, app: str, block: str) -> None:
        self.groups: str = f"{app}/{block}/group/"
        self.plans: str = f"{self.groups}plan/"
        self.pins: str = f"{self.groups}pin/"
        self.owners: str = f"{self.groups}owner/"

    def owner(self, unit: str, partition: int) -> str:
        """Return the key of a partition's owner entry."""
        return f"{self.owners}{unit}/{partition:04}"

    def pin(self, unit: str, partition: int) -> str:
        """Return the key that overrides the plan for a partition."""
        return f"{self.pins}{unit}/{partition:04}"
