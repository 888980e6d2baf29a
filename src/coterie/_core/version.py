"""The version of Coterie."""

__version__ = "0.5.0"

PREVIOUS_RELEASE = "0.4"
"""The only older release that may run beside this one, and whose data this one accepts."""
