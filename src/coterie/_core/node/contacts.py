"""How a command finds the nodes while it cannot reach the engine, which lists them.

Each node knows all members, so the address of one is enough. A node that starts leaves a few addresses in its
data directory. They grant no access: the command connects as always, with the cluster key or a certificate.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from pathlib import Path

import msgspec

from ..errors import CoterieError, Unavailable
from ..kernel import NodeConfig, Runtime
from ..kernel.members import Member, members_of
from ..kernel.node_requests import TIMEOUT_S, NodeRequest
from ..ports import SharingScope, Wire, mask_url

__all__ = ["find_members", "leave_contacts", "tell_members"]

_log = logging.getLogger("coterie.node")
_MEMBERS = NodeRequest[None, list[Member]]("members")
_MAX_CONTACTS = 8


class _Contacts(msgspec.Struct, frozen=True):
    engine: str
    addresses: dict[str, str]
    """By the id of the node."""


def tell_members(runtime: Runtime) -> None:
    """Let the node answer `find_members`."""
    _MEMBERS.about(runtime.app.name).answer(runtime, lambda _: members_of(runtime))


def leave_contacts(runtime: Runtime) -> None:
    """Write down the addresses of this node and of some others, if the data directory can be written."""
    app, config = runtime.app.name, runtime.config
    is_alone = runtime.ports.store.guarantees.scope is SharingScope.PROCESS
    if is_alone or getattr(asyncio.get_running_loop(), "virtual_time", False):
        return
    newest = sorted(members_of(runtime), key=lambda each: -each.started)[:_MAX_CONTACTS]
    addresses = {runtime.id: runtime.address} | {each.id: each.address for each in newest}
    file = _file(app, config)
    draft = file.with_name(f".{runtime.id}")
    try:
        file.parent.mkdir(0o700, parents=True, exist_ok=True)
        draft.write_bytes(msgspec.json.encode(_Contacts(_engine(app, config), addresses)))
        draft.replace(file)
    except OSError as error:
        _log.info("while the engine is away, commands will need --via to find this node: %s", error)
        with suppress(OSError):
            draft.unlink()


async def find_members(app: str, config: NodeConfig, wire: Wire, via: str) -> list[Member]:
    """Return the members that the node at `via` knows, or else the contacts. Raises `Unavailable`."""

    async def ask(address: str) -> list[Member]:
        return await _MEMBERS.about(app).ask_at(wire, address, None, timeout_s=TIMEOUT_S.get())

    async def ask_contact(id_: str, address: str) -> list[Member]:
        with suppress(CoterieError):
            members = await ask(address)
            if any(each.id == id_ for each in members):  # Or its port has passed to another cluster.
                return members
        return []

    if via:
        return await ask(via)
    views: list[list[Member]] = []
    with suppress(OSError, ValueError, msgspec.DecodeError):
        contacts = msgspec.json.decode(_file(app, config).read_bytes(), type=_Contacts)
        if contacts.engine == _engine(app, config):
            views = await asyncio.gather(*map(ask_contact, contacts.addresses, contacts.addresses.values()))
    if not any(views):
        raise Unavailable("no node that has started from this directory answers")
    return list({each.id: each for view in views for each in view}.values())


def _file(app: str, config: NodeConfig) -> Path:
    return Path(config.data, f"{app}.nodes")


def _engine(app: str, config: NodeConfig) -> str:
    """Return where the engine is, without the login and the options: an operator may have others."""
    return mask_url((config.store or config.engine_url(app)).partition("?")[0]).split("//")[-1]
