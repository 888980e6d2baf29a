"""`coterie data in-doubt`: the transactions over several databases that have not ended everywhere."""

from collections.abc import Awaitable, Callable

import msgspec

from coterie._ops.cli.generator import CliProgram, command
from coterie._ops.cli.output import OutputRow, echo, pick, print_json, print_rows

from .coordinator import Coordinator, GlobalTransaction

GROUPS = {"data in-doubt": "Show the transactions over several databases that are still in doubt."}


def _run[T](program: CliProgram, body: Callable[[Coordinator], Awaitable[T]]) -> T:
    return program.run(lambda runtime: body(runtime.bindings[Coordinator]))


@command("data in-doubt list")
def list_transactions(program: CliProgram) -> None:
    """List the transactions in doubt, and the state of each. Times are UTC.

    Also lists this app's prepared transactions in other databases of which the engine has no record.

    Examples:
        coterie data in-doubt shop:app
        coterie data in-doubt shop:app --json
    """

    async def read(coordinator: Coordinator) -> tuple[dict[str, GlobalTransaction], list[tuple[str, str]]]:
        return await coordinator.records(), await coordinator.orphans()

    records, unknown = _run(program, read)
    if program.json:
        transactions = [{"id": id_} | msgspec.to_builtins(each) for id_, each in records.items()]
        others = [{"database": database, "name": name} for database, name in unknown]
        print_json({"transactions": transactions, "unknown": others})
        return
    print_rows(
        map(_row, records, records.values(), strict=True), "" if unknown else "No transactions are in doubt."
    )
    for database, name in unknown:
        echo(
            f"{database}: this cluster has no record of the prepared transaction {name}. If no other "
            f"cluster owns it, end it there: ROLLBACK PREPARED '{name}'"
        )


def _row(id_: str, record: GlobalTransaction) -> OutputRow:
    decision = {None: "is not decided", True: "commits", False: "rolls back"}[record.commit]
    state = (record.error, "red") if record.error else (decision, "yellow")
    return {
        "id": id_,
        "function": record.name,
        **pick(record, "node began"),
        "databases": list(record.branches),
        "state": state,
    }


@command("data in-doubt forget", acts=True)
def forget(program: CliProgram, id: str) -> None:  # noqa: A002 - the log line names it so
    """Forget the transaction ID, which was ended by hand in one database. Repair the data first.

    Examples:
        coterie data in-doubt forget shop:app 01MABFWRTYXP62SPAEH31JZ3SV
    """
    _run(program, lambda coordinator: coordinator.forget(id))
    program.report(f"{id} is forgotten.", forgotten=id)
