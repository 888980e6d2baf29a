"""What the core asks of the web framework that hosts an app."""

from collections.abc import Callable


class Framework:
    """The answers for an app without a framework. An integration replaces it with a subclass."""

    def discover(self) -> None:
        """Import the modules with declarations that the framework finds by convention. Idempotent."""

    def before_connect(self) -> None:
        """Prepare for a client's connection. This is the last moment for declarations."""

    def check_engine(self) -> None:
        """Raise `NotRunning` while the app must not access its configured engine, as in tests."""

    def is_in_transaction(self) -> bool:
        """Return whether the framework has a SQL transaction open on the current thread."""
        return False

    def joining(self, method: object) -> Callable[..., object] | None:
        """Return the function that does the work of a handle's `method` in this thread's transaction.

        None means that no transaction is open, or that the method is independent of it.
        """
        return None

    def worker_imports(self) -> dict[str, str]:
        """Return the modules that a worker process imports before its tasks: file paths by module name."""
        return {}
