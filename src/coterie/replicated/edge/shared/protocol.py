"""The messages and limits of the sync protocol between an edge and a centre node. No I/O.

The requests below go to the target `SYNC`, one at a time. The stream of that name notifies the edge when the
centre has changes for it. Service calls do not use this connection, but plain HTTP.
"""

from collections.abc import Iterable
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from coterie._core.telemetry.metrics import Family, counters, gauge
from coterie.errors import ProtocolError

from ...merged.state.patches import Patch

FIRST_WRITER = 2**62
"""Edges draw their writer ids from here upwards, and nodes below. So an edge cannot write as a node."""
MAX_REQUEST_BYTES = 4 * 1024 * 1024
MAX_BODY_BYTES = 3 * 1024 * 1024
"""The maximum size of a request body. It leaves room for small messages in the same frame."""
MAX_REPLY_BYTES = 64 * 1024 * 1024
BATCH_BYTES = 128 * 1024
"""About how much data one message carries before compression. A broken connection loses at most that."""
MAX_UPDATE_ENTRIES = 10_000
"""How many entries one update may add or replace, since an upload blocks the centre's event loop."""
MAX_RANGES = 256
MAX_SPANS = 64
MAX_FOLLOWED = 20_000
ENTRY_BYTES = 24
"""The maximum encoding overhead of an entry in bytes, in addition to its path and its content."""
HEARTBEAT_S = 25.0
"""How often an idle edge sends a request. Proxies often close a connection after 30 or 60 silent seconds."""
SILENCE_S = 60
"""How long an edge waits for an answer."""
SYNC = "_"

Number = Annotated[int, Meta(ge=0, le=2**48)]
Writer = Annotated[int, Meta(ge=1, le=2**63 - 1)]
EdgeWriter = Annotated[int, Meta(ge=FIRST_WRITER, le=2**63 - 1)]
Key = Annotated[str, Meta(max_length=2048)]
Followed = Annotated[list[Writer], Meta(max_length=MAX_FOLLOWED)]
"""The writers whose latest update numbers an edge requests, instead of the whole version vector."""
type Horizon = tuple[int, int]
"""A position in a map's Log: its generation, which changes with a restore, and a record count."""
Range = tuple[Key, Key]
"""The keys from the first one up to, but excluding, the second one. An empty second key means no bound."""


class Traffic(msgspec.Struct):
    """The bytes sent and received between edge and centre, after compression."""

    sent: int = 0
    received: int = 0

    def add(self, sent: int, received: int) -> None:
        self.sent += sent
        self.received += received

    def families(self, *, connections: int) -> Iterable[Family]:
        """Yield the connection and traffic metrics, which both edges and centre nodes export."""
        yield gauge("coterie_edge_connections", "Open connections between edges and the centre.", connections)
        yield counters(
            "coterie_edge_bytes_total",
            "Bytes of the messages between edges and the centre, after compression.",
            ("direction",),
            {("sent",): self.sent, ("received",): self.received},
        )


class EdgeMessage(msgspec.Struct, frozen=True, array_like=True):
    """The base class of the sync protocol's messages. Later versions may add fields at the end."""


class SubscribedMap(EdgeMessage, frozen=True):
    """The part of a map that an edge syncs, and the type that it declares for each field."""

    prefixes: Annotated[list[Key], Meta(min_length=1, max_length=256)]
    kind: dict[str, str]
    follow: Followed
    horizon: Horizon


class EdgeHello(EdgeMessage, frozen=True, tag=1):
    """The handshake request, in which an edge names its app, itself and its subscriptions."""

    app: Key
    name: Annotated[str, Meta(max_length=64, pattern=r"^[^\x00-\x20\x7f-\x9f/]+\Z")]
    maps: dict[Key, SubscribedMap]


class EdgeWelcome(EdgeMessage, frozen=True):
    """The centre's handshake reply, with the node's name, its clock and its Log position for each map.

    `numbers` has the latest update numbers of the writers in `SubscribedMap.follow`, in the same order.
    """

    node: str
    numbers: dict[str, list[int]]
    horizons: dict[str, Horizon]
    time_s: Annotated[int, Meta(ge=0, le=2**37)]
    doubt_s: Annotated[int, Meta(ge=0, le=2**37)] = 0
    max_timeout_s: Annotated[float, Meta(gt=0)] = SILENCE_S
    """The longest `Coterie-Timeout` that the gateway allows."""


class EdgePing(EdgeMessage, frozen=True, tag=0):
    """Keeps the connection of an edge that syncs no map alive."""


class Compare(EdgeMessage, frozen=True, tag=2):
    """A request with the edge's hash of each key range. The reply says which ranges differ in the centre."""

    map: Key
    ranges: Annotated[list[tuple[Range, int]], Meta(max_length=MAX_RANGES)]


class Fetch(EdgeMessage, frozen=True, tag=3):
    """A request for the keys in some ascending ranges, except those whose digests the edge already has."""

    map: Key
    ranges: Annotated[list[Range], Meta(max_length=MAX_RANGES)]
    digests: list[int]


class Fetched(EdgeMessage, frozen=True):
    """The reply to `Fetch`: a page of keys, the indexes of outdated digests, and the next key, if any."""

    keys: list[Patch]
    outdated: list[int]
    next: str


class SyncRequest(EdgeMessage, frozen=True, tag=4):
    """A request that uploads the edge's changes to one map, and downloads the centre's changes."""

    map: Key
    spans: Annotated[dict[EdgeWriter, tuple[Number, Number]], Meta(max_length=MAX_SPANS)] = {}
    patches: Annotated[list[Patch], Meta(max_length=2 * BATCH_BYTES // ENTRY_BYTES)] = []
    follow: Followed = []
    fresh: bool = False
    """Whether the node first reads the Log to its end."""


class SyncReply(EdgeMessage, frozen=True):
    """The centre's changes that the edge lacks, and the changed update numbers of the writers it tracks."""

    patches: list[Patch]
    numbers: dict[int, int]
    horizon: Horizon


class Park(EdgeMessage, frozen=True, tag=5):
    """A stopping edge's request to reserve its writer id. The holder of `token` may resume the id once."""

    writer: EdgeWriter
    token: Annotated[bytes, Meta(min_length=16, max_length=16)]


class Resume(Park, frozen=True, tag=6):
    """A request to reuse the writer id that was reserved at shutdown. The reply says whether it succeeded."""


class Read(EdgeMessage, frozen=True, tag=7):
    """Reads a key of a strong map."""

    map: Key
    key: Key


class Scan(EdgeMessage, frozen=True, tag=8):
    """Reads a page of a strong map."""

    map: Key
    prefix: Key
    after: Key
    limit: Annotated[int, Meta(ge=1)]


class StrongWrite(EdgeMessage, frozen=True, tag=9):
    """Writes a key of a strong map, or deletes it if there is no value."""

    map: Key
    key: Key
    value: bytes | None
    expect: Annotated[int, Meta(ge=0, le=2**63 - 1)] | None


type Request = (
    EdgeHello | EdgePing | Compare | Fetch | SyncRequest | Park | Resume | Read | Scan | StrongWrite
)


def printable(text: str, limit: int) -> str:
    """Return text from the other side in a form that is safe for logs and terminals."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text[:limit])


def decode(data: bytes, tp: Any) -> Any:
    """Decode a message. Raises `ProtocolError`."""
    try:
        return msgspec.msgpack.decode(data, type=tp)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"malformed message between an edge and the centre: {error}"[:200]) from error
