"""Lets a command find the nodes while the engine, which holds the member list, is unreachable.

Each node knows all members, so the address of one node is enough. At startup a node saves a few addresses,
the contacts, in its data directory. The contacts grant no access: the command still authenticates with the
cluster key or a certificate.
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

__all__ = ["find_members", "save_contacts", "serve_member_list"]

_log = logging.getLogger("coterie.node")
_MEMBERS = NodeRequest[None, list[Member]]("members")
_MAX_CONTACTS = 8


class _Contacts(msgspec.Struct, frozen=True):
    engine: str
    addresses: dict[str, str]
    """The wire addresses, keyed by node id."""


def serve_member_list(runtime: Runtime) -> None:
    """Register the node's handler for `find_members` requests."""
    _MEMBERS.about(runtime.app.name).answer(runtime, lambda _: members_of(runtime))


def save_contacts(runtime: Runtime) -> None:
    """Save the addresses of this node and a few others, if the data directory is writable."""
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
        _log.info("while the engine is unreachable, commands will need --via to find this node: %s", error)
        with suppress(OSError):
            draft.unlink()


async def find_members(app: str, config: NodeConfig, wire: Wire, via: str) -> list[Member]:
    """Return the members known to the node at `via`, or to the saved contacts if `via` is empty.

    Raises `Unavailable` if no node responds.
    """

    async def ask(address: str) -> list[Member]:
        return await _MEMBERS.about(app).ask_at(wire, address, None, timeout_s=TIMEOUT_S.get())

    async def ask_contact(id_: str, address: str) -> list[Member]:
        with suppress(CoterieError):
            members = await ask(address)
            # Otherwise a node of another cluster now uses this port.
            if any(each.id == id_ for each in members):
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
    """Return the engine's location without login or options, since an operator's may differ."""
    return mask_url((config.store or config.engine_url(app)).partition("?")[0]).split("//")[-1]
