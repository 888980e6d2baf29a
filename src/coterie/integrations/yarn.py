"""Runs Spark and Hadoop jobs as workflow steps. After a crash, a job is found again by its YARN tag.

Source: the REST API of YARN's ResourceManager.
"""

import asyncio
import os
import re
import signal
import ssl
import subprocess
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import cache, partial
from http import HTTPStatus
from pathlib import PurePath
from tempfile import TemporaryFile
from typing import Any

import msgspec

from coterie import App, Query, step, step_key
from coterie._core.effects.outages import retry_during_outage
from coterie._core.effects.stalls import blockage
from coterie._core.ports.engine import mask_url
from coterie._core.replay.commands import Coro
from coterie._core.system.entropy import SystemEntropy
from coterie._core.tasks.steps import step_here
from coterie.errors import InvalidArgument, Outcome, RemoteError, Unavailable

try:
    import httpx
except ModuleNotFoundError as _error:
    raise ModuleNotFoundError(f"{_error}: pip install 'coterie[yarn]'", name=_error.name) from _error

__all__ = ["Application", "JobFailed", "Yarn"]

_TAGS = "{tags}"
_TAGS_HINT = (
    "give spark-submit --conf=spark.yarn.tags={tags}, "
    "and a MapReduce program that uses ToolRunner -Dmapreduce.job.tags={tags}"
)
_KILL_AT_EOF = 'exec 3<&0; (cat <&3; kill -KILL 0) & exec "$@" </dev/null 3<&-'
"""A script that runs a command and kills its process group at EOF, so that it dies with its node."""
_IN_CLUSTER = re.compile(r"(--deploy-mode=|.*deployMode=)?cluster").fullmatch
_OUTPUT_BYTES = 2000
_POLL_S = 2.0


class JobFailed(Exception):
    """A job was not accepted, has failed, or was killed by somebody else."""


class Application(msgspec.Struct, frozen=True):
    """The state of a job, as YARN reports it."""

    id: str
    state: str
    """For example `ACCEPTED` or `RUNNING`, and finally `SUCCEEDED`, `FAILED` or `KILLED`."""
    percent: int
    url: str
    """The URL of the job's page at the ResourceManager."""
    logs: str
    """The URL of the ApplicationMaster's logs. It is empty until the master has started."""


class _Report(msgspec.Struct, frozen=True, rename="camel"):
    id: str
    state: str
    final_status: str
    started_time: int
    progress: float = 0
    application_tags: str = ""
    am_container_logs: str = ""
    diagnostics: str = ""
    manager: str = ""
    """The URL of the ResourceManager that sent this report."""

    @property
    def has_ended(self) -> bool:
        return self.state in {"FINISHED", "FAILED", "KILLED"}

    def described(self) -> Application:
        state = self.final_status if self.has_ended else self.state
        page = mask_url(f"{self.manager}/cluster/app/{self.id}")
        return Application(self.id, state, int(self.progress), page, self.am_container_logs)


class Yarn:
    """The YARN cluster whose ResourceManager is at `url`, such as `http://manager:8088`, or at `standbys`.

    `user` is the name for Hadoop's simple authentication. For other schemes, such as Kerberos, pass an httpx
    `auth`. Submit commands inherit the node's environment, overridden by `environment`.
    """

    def __init__(
        self,
        app: App,
        url: str,
        *standbys: str,
        user: str = "",
        auth: httpx.Auth | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        if not app._errors.declares(JobFailed.__name__):  # An app may use several clusters.
            app.error(JobFailed)
        self.progress: Query[Application] = app.declared(Query).get("yarn") or app.query("yarn", Application)
        """The query for the latest state of a run's job: `await run.query(yarn.progress)`."""
        self._urls = tuple(each.rstrip("/") for each in (url, *standbys))
        self._user = {"user.name": user} if user else {}
        self._auth = auth
        self._environment = environment or {}
        self._entropy = SystemEntropy()

    def job(self, *command: str, progress: Query[Application] | None = None) -> Coro[Application]:
        """Return a step that submits one job with `command`, and waits until it has succeeded.

        The command must pass `{tags}` on to YARN. If a node dies, the next finds the job by them. If the run
        is cancelled or undone, the job is killed. If a run has several jobs at a time, give each a query of
        its own for its `progress`.

        Raises `JobFailed`, with the end of the command's output and with what YARN says.
        """
        if not any(_TAGS in part for part in command):
            raise InvalidArgument(
                "the command must tag its job, so that Coterie can find the job after a crash",
                hint=_TAGS_HINT,
            )
        if "spark-submit" in {PurePath(part).name for part in command} and not any(map(_IN_CLUSTER, command)):
            raise InvalidArgument(
                "the Spark driver must run in the cluster: otherwise it dies with its node, and YARN "
                "reports success",
                hint="give spark-submit --deploy-mode=cluster",
            )
        query = (progress or self.progress).name
        return step(self._run_job, command, query, undo=self._kill_job, repeatable=True, interruptible=True)

    async def _run_job(self, command: Sequence[str], query: str) -> Application:
        progress = Query(query, Application)
        known = await progress._reported()
        with closing(_Submitter(self._entropy.identifier().lower())) as submitter:
            if known is None and not await self._find():
                tags = f"{step_key()},{submitter.tag}"
                submitter.start([part.replace(_TAGS, tags) for part in command], self._environment)
            while True:
                is_submitting = submitter.is_running()
                job = await self._despite_outages(partial(self._only_job, known, submitter.tag))
                if job is not None:
                    latest = job.described()
                    if latest != known:
                        known = latest
                        await progress.report(latest)
                if not is_submitting and (job is None or job.has_ended):
                    break
                if known is not None and step_here("a job").run.is_leaving:
                    raise Unavailable(
                        "this node is handing the job over to another node", outcome=Outcome.UNKNOWN
                    )
                await asyncio.sleep(_POLL_S)
            if job is None or known is None:
                raise JobFailed(f"the command did not submit a job with its tags:\n{submitter.output_tail()}")
            if known.state != "SUCCEEDED":
                raise JobFailed(f"{known.url} ended as {known.state}: {job.diagnostics[:_OUTPUT_BYTES]}")
            if submitter.tag in job.application_tags and submitter.has_failed():
                raise JobFailed(f"the command failed after it submitted {job.id}:\n{submitter.output_tail()}")
        return known

    async def _despite_outages(self, find: Callable[[], Awaitable[_Report | None]]) -> _Report | None:
        async def attempt() -> _Report | None:
            try:
                return await find()
            except Unavailable as error:
                blocked.set("YARN", str(error))
                raise

        with blockage() as blocked:
            return await retry_during_outage(attempt, self._entropy.random)

    async def _only_job(self, known: Application | None, tag: str) -> _Report | None:
        """Return the step's job, and kill any duplicate that a frozen node may have submitted."""
        found = await self._find()
        submitted_here = [each for each in found if tag in each.application_tags]
        if len(submitted_here) > 1:
            await self._kill(found)
            raise JobFailed("the command submits several jobs; run each job in its own step")
        job = next((each for each in found if known is None or each.id == known.id), None)
        await self._kill([each for each in found if each is not job])
        if job is None and known is not None:
            raise JobFailed(f"YARN no longer has a record of {known.id}, so its outcome is unknown")
        return job

    async def _kill_job(self, command: Sequence[str], query: str) -> None:
        while found := [each for each in await self._find() if not each.has_ended]:
            await self._kill(found)
            await asyncio.sleep(_POLL_S)

    async def _find(self) -> list[_Report]:
        """Return the YARN applications that are tagged with the running step's key, the oldest first."""
        for url in self._urls[:-1]:
            with suppress(Unavailable):
                return await self._find_at(url)
        return await self._find_at(self._urls[-1])

    async def _find_at(self, url: str) -> list[_Report]:
        response = await self._request(url, "GET", "", {"applicationTags": step_key()})
        found = [each | {"manager": url} for each in (response["apps"] or {}).get("app", [])]
        # If a proxy dropped the query, other people's jobs would be killed as duplicates.
        ours = (each for each in msgspec.convert(found, list[_Report]) if step_key() in each.application_tags)
        return sorted(ours, key=lambda each: (each.started_time, each.id))

    async def _kill(self, jobs: Sequence[_Report]) -> None:
        for job in jobs:
            if not job.has_ended:
                await self._request(job.manager, "PUT", f"/{job.id}/state", {}, {"state": "KILLED"})

    async def _request(
        self, url: str, method: str, path: str, query: dict[str, str], body: object = None
    ) -> Any:
        """Send a request to a ResourceManager, and return its JSON response.

        A 4xx status other than 429 raises `RemoteError`. Every other failure counts as an outage, so that it
        cannot end a healthy job.
        """
        name = f"YARN at {mask_url(url)}"
        timeout = httpx.Timeout(30, connect=5)
        try:
            async with httpx.AsyncClient(auth=self._auth, verify=_tls_context(), timeout=timeout) as client:
                where = f"{url}/ws/v1/cluster/apps{path}"
                # A standby redirects to the active manager, or to nowhere during an election.
                reply = await client.request(
                    method, where, params=query | self._user, json=body, follow_redirects=True
                )
            if reply.is_client_error and reply.status_code != HTTPStatus.TOO_MANY_REQUESTS:
                raise RemoteError(
                    f"{name} rejected the request with status {reply.status_code}: {reply.text[:300]}"
                )
            return reply.raise_for_status().json()
        except (httpx.HTTPError, ValueError) as error:
            raise Unavailable(
                f"{name} did not respond: {type(error).__name__}", outcome=Outcome.UNKNOWN
            ) from error


@cache
def _tls_context() -> ssl.SSLContext:
    return httpx.create_ssl_context()  # Creating it blocks for about 50 ms.


class _Submitter:
    """A submit command, which is killed when it is closed or this process ends. `tag` marks its jobs."""

    def __init__(self, tag: str) -> None:
        self.tag = tag
        self._output = TemporaryFile()  # noqa: SIM115 - `close` closes it
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self._process = subprocess.Popen(  # noqa: S603 - the program's own command
            ["/bin/sh", "-c", _KILL_AT_EOF, "sh", *command],
            stdin=subprocess.PIPE,
            stdout=self._output,
            stderr=self._output,
            env={**os.environ, **environment},
            start_new_session=True,
        )

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def has_failed(self) -> bool:
        return self._process is not None and bool(self._process.poll())

    def output_tail(self) -> str:
        file = self._output.fileno()
        start = max(0, os.fstat(file).st_size - _OUTPUT_BYTES)
        return os.pread(file, _OUTPUT_BYTES, start).decode(errors="replace")

    def close(self) -> None:
        self._output.close()
        if self._process is not None:
            with self._process, suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
