"""Safeguards that a test can switch off by name, to show that it would notice their loss.

    with fails_without("journal"):
        await check_that_a_retried_call_charges_once()

Prefer a mutant that wraps a port, such as a Store that ignores checks: it knows nothing of the code under
test. This package is for the rest, and is the only place where tests know which function is which
safeguard. When the code is rewritten, an entry here changes and the tests stay. A module holds one area.
"""

from importlib import import_module
from pkgutil import iter_modules

from .switches import fails_without, switch_off, without

__all__ = ["fails_without", "switch_off", "without"]

for _area in iter_modules(__path__):
    import_module(f".{_area.name}", __name__)
