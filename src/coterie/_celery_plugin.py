"""Makes the broker URL `coterie://` known to the `celery` command, which imports this entry point.

Commands such as `celery inspect` do not set up Django, so nothing else would register the transport.
"""

import click
from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["coterie"] = "coterie.celery.transport:Transport"

command = click.Command(
    "coterie", help="Only registers the broker coterie://.", hidden=True, no_args_is_help=True
)
"""Celery has no other kind of plugin than a command."""
