"""The version of Coterie."""

__version__ = "0.7.0.dev0"

PREVIOUS_RELEASE = "0.6"
"""The only older release that may run beside this one."""
