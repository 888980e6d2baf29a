"""`coterie migrate`: carries stored data over to this version of Coterie."""

import sys
from functools import partial

from coterie._core.concurrency.loops import run_async
from coterie._core.node.default_engine import require_engine
from coterie._core.ports.engine import mask_url

from .generator import CliProgram, command
from .output import echo
lazy from ..migrations import migrate, pending_migrations, schema_script


@command("migrate")
def migrate_command(program: CliProgram, *, check: bool = False, sql: bool = False) -> None:
    """Migrate the stored data of TARGET to this version of Coterie.

    Run it before you replace any process. The nodes of the previous release keep working during and after it.
    Data of earlier releases is migrated in one step, once their nodes have stopped.

    If the command is interrupted, run it again. It does nothing if the data is up to date.

    Options:
        --check: Only list the pending migrations, and exit with 1 if there are any.
        --sql: Only print the changes of PostgreSQL's schema, for an administrator to apply.

    Examples:
        coterie migrate examples/shop.py --check
        coterie migrate examples/shop.py
    """
    app = program.app
    require_engine(app, program.config)
    echo(f"Engine: {mask_url(program.config.store or program.config.engine_url(app.name))}", err=True)
    if sql:
        script = run_async(schema_script(app, program.config))
        program.report(script or "-- The schema needs no change.", sql=script)
    elif check:
        pending = run_async(pending_migrations(app, program.config))
        program.report("\n".join(pending) or "No migrations are pending.", pending=pending)
        if pending:
            sys.exit(1)
    else:
        applied = run_async(migrate(app, program.config, partial(echo, err=True)))
        program.report("The data is up to date.", applied=applied)
