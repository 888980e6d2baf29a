"""Safeguards that a test can switch off by name, to show that it would notice their loss.

    with fails_without("journal"):
        await check_that_a_retried_call_charges_once()

Only fences, journals, leases and permissions have such mutants, and a module holds each of the four.
When the code is rewritten, an entry here changes and the tests stay.

A mutant imports an extension only when it is used, so that the core's tests run without any.
"""

from importlib import import_module
from pkgutil import iter_modules

from .switches import fails_without, switch_off, without

__all__ = ["fails_without", "switch_off", "without"]

for _area in iter_modules(__path__):
    import_module(f".{_area.name}", __name__)
