"""Asks a witness to cosign a checkpoint. Source: c2sp.org/tlog-witness."""

import re
from http import HTTPStatus

lazy import aiohttp

from coterie.errors import Conflict, CorruptData, Outcome, Unavailable

from .merkle import consistency
from .notes import Checkpoint, as_base64
from .policy import Witness
from .tree import Tree

_TIMEOUT_S = 10.0
_MAX_RESPONSE_BYTES = 16 * 1024


class WitnessClient:
    """The HTTP client for one witness, which cosigns a checkpoint only if it extends the previous one."""

    def __init__(self, witness: Witness, tree: Tree) -> None:
        self.witness: Witness = witness
        self._tree = tree
        self._http = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_TIMEOUT_S))
        self._known_size = 0
        """The size of the last checkpoint that the witness has signed, as far as this client knows."""

    async def cosign(self, checkpoint: Checkpoint) -> str:
        """Request the witness's signature of `checkpoint`, and return the signature line.

        Raises `Conflict` if the witness knows another history, and `Unavailable` for any other failure.
        """
        name = self.witness.name
        key = self.witness.key
        status, body = await self._post(checkpoint)
        if status == HTTPStatus.CONFLICT and re.fullmatch(r"[0-9]{1,19}\n?", body):
            if int(body) > checkpoint.size:
                raise Conflict(f"{name} has seen {int(body):,} entries, not {checkpoint.size:,}")
            if int(body) != self._known_size:
                self._known_size = int(body)
                status, body = await self._post(checkpoint)
        # With a size that was not expected, an earlier request has only now arrived.
        is_fork = status == HTTPStatus.CONFLICT and body.strip() in {"", str(self._known_size)}
        if is_fork or status == HTTPStatus.UNPROCESSABLE_ENTITY:
            raise Conflict(f"{name} has seen other entries among the first {self._known_size:,}")
        if status != HTTPStatus.OK:
            hint = "check that the witness has the ledger's public key" if status in {403, 404} else None
            raise Unavailable(
                f"the witness {name} responded with HTTP status {status}", hint=hint, outcome=Outcome.UNKNOWN
            )
        try:
            line = Checkpoint.parse(f"{checkpoint.body}\n{body}")._signers([key])[key]
        except CorruptData, KeyError:
            raise Unavailable(f"the witness {name} did not sign with its key in the policy") from None
        self._known_size = checkpoint.size
        return line

    async def aclose(self) -> None:
        await self._http.close()

    async def _post(self, checkpoint: Checkpoint) -> tuple[int, str]:
        proof = await self._tree.hashes(consistency(self._known_size, checkpoint.size))
        request = "\n".join([f"old {self._known_size}", *map(as_base64, proof), "", checkpoint.text]).encode()
        url = f"{self.witness.url.rstrip('/')}/add-checkpoint"
        body = b""
        try:
            async with self._http.post(url, data=request, allow_redirects=False) as reply:
                while piece := await reply.content.read(_MAX_RESPONSE_BYTES - len(body)):
                    body += piece
                return reply.status, body.decode(errors="replace")
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:  # Its text may quote the URL.
            problem = f"the witness {self.witness.name} did not respond: {type(error).__name__}"
            raise Unavailable(problem) from None
