"""The `coterie ledger` commands, which generate keys, show ledgers, and write and check proofs."""

import secrets
from pathlib import Path
from typing import Annotated, Any

from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.registry import Cli, find_declared
from coterie._ops.cli.generator import CliProgram, File, Terminal, command
from coterie._ops.cli.options import as_json
from coterie._ops.cli.output import echo, print_json, print_table
from coterie.errors import AlreadyExists, InvalidArgument

from . import Ledger, LedgerStatus, Receipt, verify_receipt
from .files import write_private
from .notes import Signer, checked_origin

GROUPS = {"ledger": "Show ledgers, prove an event, and check that nothing was rewritten."}


@command("ledger key", (as_json,))
def key(terminal: Terminal, origin: str, file: File) -> None:
    """Write a new private key for the ledger ORIGIN to FILE, and print a policy without witnesses.

    Examples:
        coterie ledger key shop.example/sales sales.key > sales.policy
    """
    if file.exists():
        raise AlreadyExists(
            f"{file} already exists, and is not overwritten because a ledger cannot change its key",
            hint="name another file",
        )
    signer = Signer(checked_origin(origin), secrets.token_bytes(32))
    write_private(file, f"{signer.reveal()}\n".encode())
    terminal.report(f"log {signer.verifier}\nquorum none", public_key=str(signer.verifier))


@command("ledger show")
def show(program: CliProgram, name: str = "") -> None:
    """Show the status of each ledger. With NAME, print its latest checkpoint, for you to store elsewhere.

    Examples:
        coterie ledger show shop:app
        coterie ledger show shop:app sales > monday.checkpoint
    """
    ledgers = [_named(program, name)] if name else program.app.declared(Ledger).values()

    async def read(_: Runtime) -> list[LedgerStatus]:
        return [await each.status() for each in ledgers]

    found = program.run(read)
    if program.json:
        print_json(found)
    elif not name:
        rows = [(e.name, e.origin, f"{e.size:,}", f"{e.sealed:,}", _state(e)) for e in found]
        print_table(("ledger", "origin", "entries", "sealed", "state"), rows)
    elif found[0].checkpoint:
        echo(found[0].checkpoint.removesuffix("\n"))
    else:
        raise InvalidArgument(f"the ledger {name} has no checkpoint yet", hint="start a node")


@command("ledger prove")
def prove(program: CliProgram, name: str, id_: str, file: File, *, position: bool = False) -> None:
    """Write the event ID of the ledger NAME to FILE, and its proof to FILE.tlog-proof.

    Options:
        --position: Treat ID as the event's position in the ledger.

    Examples:
        coterie ledger prove shop:app sales sale-17 sale-17.json
    """
    if position and not id_.isdecimal():
        raise InvalidArgument(f"a position must be a whole number, got {id_!r}")
    ledger = _named(program, name)
    receipt = program.run(lambda _: ledger.prove(int(id_) if position else id_))
    write_private(file, receipt.data)
    proof = _proof_path(file)
    write_private(proof, receipt.proof.encode())
    program.report(f"Wrote {file} and {proof}.", data=str(file), proof=str(proof))


@command("ledger check", (as_json,))
def check(terminal: Terminal, file: File, policy: File) -> None:
    """Check the event in FILE and its proof in FILE.tlog-proof against a POLICY.

    This needs neither the application nor an engine. Exits with 1 if the proof is invalid.

    Examples:
        coterie ledger check sale-17.json sales.policy
    """
    position, id_, checkpoint = verify_receipt(Receipt(_read(file), _text(_proof_path(file))), _text(policy))
    ending = f", with the id {id_!r}." if id_ else "."
    text = f"{file} is entry {position} of {checkpoint.origin}{ending}"
    terminal.report(text, position=position, id=id_, origin=checkpoint.origin, size=checkpoint.size)


@command("ledger verify")
def verify(
    program: CliProgram, name: str, *, files: Annotated[tuple[str, ...], Cli("--checkpoint")] = ()
) -> None:
    """Read the whole ledger NAME and check every hash. Exits with 1 at the first entry that was changed.

    Options:
        --checkpoint FILE: Also check against a checkpoint that was stored elsewhere. Repeatable.

    Examples:
        coterie ledger verify shop:app sales --checkpoint monday.checkpoint
    """
    ledger = _named(program, name)
    kept = [_text(Path(each)) for each in files]
    size = program.run(lambda _: ledger.verify(*kept))
    program.report(f"All {size:,} entries are intact.", entries=size)


def _named(program: CliProgram, name: str) -> Ledger[Any]:
    return find_declared("ledger", name, program.app.declared(Ledger))


def _state(status: LedgerStatus) -> str:
    if status.alarm:
        return f"ALARM: {status.alarm}"
    return "waits for witnesses" if status.waits_since else "ok"


def _proof_path(file: Path) -> Path:
    return Path(f"{file}.tlog-proof")


def _text(file: Path) -> str:
    try:
        return _read(file).decode("utf-8-sig").replace("\r\n", "\n")
    except UnicodeDecodeError:
        raise InvalidArgument(f"{file} cannot be read: it is not UTF-8", hint="save it as UTF-8") from None


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise InvalidArgument(f"{file} cannot be read: {error.strerror}") from None
