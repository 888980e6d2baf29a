"""The version of Coterie."""

__version__ = "0.6.0"

PREVIOUS_RELEASE = "0.5"
"""The only older release that may run beside this one."""
