"""Asks a witness to cosign a checkpoint. Source: c2sp.org/tlog-witness."""

from __future__ import annotations

import re
from http import HTTPStatus

from coterie.errors import Conflict, CorruptData, Outcome, Unavailable

from .merkle import consistency
from .notes import Checkpoint, as_base64
from .policy import Witness
from .tree import Tree

__all__ = ["WitnessClient"]

_TIMEOUT_S = 10.0
_MAX_ANSWER_BYTES = 16 * 1024


class WitnessClient:
    """A witness signs only what continues the last checkpoint that it has signed."""

    def __init__(self, witness: Witness, tree: Tree) -> None:
        import aiohttp

        self.witness: Witness = witness
        self._tree = tree
        self._http = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_TIMEOUT_S))
        self._known = 0
        """The size that it is believed to have signed last."""

    async def cosign(self, checkpoint: Checkpoint) -> str:
        """Return its signature, as a line.

        Raises `Conflict` if it knows another history, and `Unavailable` for any other answer, or none.
        """
        name, key = self.witness.name, self.witness.key
        status, answer = await self._ask(checkpoint)
        if status == HTTPStatus.CONFLICT and re.fullmatch(r"[0-9]{1,19}\n?", answer):
            if int(answer) > checkpoint.size:
                raise Conflict(f"{name} has seen {int(answer):,} entries, not {checkpoint.size:,}")
            if int(answer) != self._known:
                self._known = int(answer)
                status, answer = await self._ask(checkpoint)
        # With a size that was not expected, an earlier request has only now arrived.
        is_fork = status == HTTPStatus.CONFLICT and answer.strip() in {"", str(self._known)}
        if is_fork or status == HTTPStatus.UNPROCESSABLE_ENTITY:
            raise Conflict(f"{name} has seen other entries among the first {self._known:,}")
        if status != HTTPStatus.OK:
            hint = "has it been given the key of the ledger?" if status in {403, 404} else None
            raise Unavailable(f"the witness {name} answers {status}", hint=hint, outcome=Outcome.UNKNOWN)
        try:
            line = Checkpoint.parse(f"{checkpoint.body}\n{answer}").signers([key])[key]
        except (CorruptData, KeyError):
            raise Unavailable(f"the witness {name} has not signed with its key in the policy") from None
        self._known = checkpoint.size
        return line

    async def aclose(self) -> None:
        await self._http.close()

    async def _ask(self, checkpoint: Checkpoint) -> tuple[int, str]:
        import aiohttp

        proof = await self._tree.hashes(consistency(self._known, checkpoint.size))
        request = "\n".join([f"old {self._known}", *map(as_base64, proof), "", checkpoint.text]).encode()
        url, answer = f"{self.witness.url.rstrip('/')}/add-checkpoint", b""
        try:
            async with self._http.post(url, data=request, allow_redirects=False) as reply:
                while piece := await reply.content.read(_MAX_ANSWER_BYTES - len(answer)):
                    answer += piece
                return reply.status, answer.decode(errors="replace")
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:  # Its text may quote the URL.
            problem = f"the witness {self.witness.name} does not answer: {type(error).__name__}"
            raise Unavailable(problem) from None
