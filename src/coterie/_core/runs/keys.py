"""The layout of runs in the Store.

Everything that a caller may watch is under `<app>/run/`: each run's record, its answers to queries, the state
of its outputs, and its mailbox. Everything else is under `<app>/runs/`, so that an engine need not log
changes to it. That includes the index entries of `store_storage.py`.
"""

from ..codec import text_digest
from .state import RunRecord


class RunKeys:
    """Builds the Store keys for the runs of an app."""

    def __init__(self, app: str) -> None:
        self.all: str = f"{app}/run"
        """The common prefix of all of these keys."""
        self.records: str = f"{app}/run/"
        self.unwatched: str = f"{app}/runs/"
        self.batches: str = f"{self.unwatched}batch/"
        self.stalled: str = f"{self.unwatched}stalled/"
        self.long_histories: str = f"{self.unwatched}long/"
        self.sent: str = f"{self.unwatched}sent/"
        """The receipts for the outbox's messages that their senders may repeat."""
        self.backlog_sample: str = f"{self.unwatched}backlog-sample"

    def record(self, path: str) -> str:
        """Return the key of a run's record. The final slash keeps it from being a prefix of another."""
        return f"{self.records}{path}/"

    def path_in(self, key: str) -> str:
        """Return the path of a run, given the key of its record."""
        return key[len(self.records) : -1]

    def beside_record(self, path: str) -> list[str]:
        """Return the keys of a finished run that another run with the same id must not find."""
        return [self.answers(path), self.output_state(path), self.mailbox(path)]

    def answers(self, path: str) -> str:
        """Return the key of a run's answers to queries. A watch of the record covers this key too."""
        return f"{self.records}{path}/answers"

    def output_state(self, path: str) -> str:
        """Return the key of a run's `OutputState`. A watch of the record covers this key too."""
        return f"{self.records}{path}/output"

    def output_pages(self, path: str) -> str:
        """Return the key prefix of the pages of a run's outputs."""
        return f"{self.unwatched}output/{path}/"

    def output_page(self, path: str, last: int) -> str:
        """Return the key of the output page whose last item has the id `last`."""
        return f"{self.output_pages(path)}{last:012}"

    def output_archive(self, path: str) -> str:
        """Return the key prefix of the blob parts of a large output archive."""
        return f"{self.unwatched}archive/{path}/"

    def journal(self, path: str, generation: int) -> str:
        """Return the key prefix of the journal pages for one generation of a run."""
        if generation:
            return f"{self.unwatched}log/{path}%{generation}/"
        return f"{self.unwatched}log/{path}/"

    def blob_parts(self, path: str) -> str:
        """Return the key prefix of the blob parts of a run's large values."""
        return f"{self.unwatched}large/{path}/"

    def mailbox(self, path: str) -> str:
        """Return the key of a run's mailbox, which holds the signals that it has not received yet."""
        return f"{self.records}~mail/{path}/"

    def receipt(self, run: RunRecord, signal: str, id_: str) -> str:
        """Return the key of a signal's receipt. A later run with the same id gets new keys."""
        identity = f"{run.request.created}/0/{signal}/{id_}"  # The 0 keeps stored receipts valid.
        digest = text_digest(identity)
        return f"{self.unwatched}receipt/{run.path}/{digest}"

    def queue_state(self, queue: str) -> str:
        """Return the key of the entry that holds a queue's round-robin and rate limit state."""
        return f"{self.unwatched}served/{queue}"

    def key_limits(self, queue: str) -> str:
        """Return the key prefix of the limits that single keys of a queue have."""
        return f"{self.unwatched}keys/{queue}/limits/"

    def changed_keys(self, queue: str) -> str:
        """Return the key prefix of the entries which tell the table's claims of changed limits."""
        return f"{self.unwatched}keys/{queue}/unseen/"

    def key_starts(self, queue: str) -> str:
        """Return the key prefix of the entries that say how much of its rate each key has used."""
        return f"{self.unwatched}starts/{queue}/"

    def shutdown(self, member: str) -> str:
        """Return the key that marks a node as having been told to stop while it worked on runs."""
        return f"{self.unwatched}shutdown/{member}"

    def latest(self, path: str) -> str:
        """Return the key that holds the id of the latest run for a debounced id."""
        return f"{self.unwatched}latest/{path}"
