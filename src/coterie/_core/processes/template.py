"""The code that runs in the template process, and in the workers that the template forks.

The node sends integers as commands. 0 comes with two sockets, for calls and for dumps of the stack, and
requests a new worker; the response is the worker's process id. Any other number is the process id of a worker
to kill; the response is that worker's exit code.
"""

import ctypes
import faulthandler
import importlib
import importlib.util
import math
import os
import resource
import signal
import socket
import sys
import traceback
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import NoReturn

import msgspec

from ..concurrency.patches import run_in_forked_children
from ..concurrency.synchronous import Presence
from ..effects.error_registry import cut_traceback
from ..effects.messages import SENT_BY_WORKER, SentMessages
from ..effects.raised import preserve_error
from ..effects.selection import classes_of
from ..errors import InvalidArgument, NotRunning, TimedOut, TooLarge
from ..ports.bindings import Bindings
from ..ports.context import CURRENT, Call, own_context
from ..system import SystemClock
from ..telemetry.log_output import configure
from ..telemetry.logs import ProcessInputs, add_context
from ..telemetry.tracing import flush_spans, resumed
from .jobs import (
    DUMP_SIGNAL,
    JOBS,
    MAX_BYTES,
    NUMBER,
    RUNNING_JOB,
    SLICE_S,
    Job,
    JobReply,
    JobRequest,
    SliceReply,
    WorkerProgram,
    WorkerStep,
    framed,
)

_SCRIPT = "__coterie_main__"
"""The name under which the node's main module is imported, so that its `__main__` guard does not run."""
_PR_SET_PDEATHSIG = 1


def main() -> None:
    """Import the application, then fork workers on request until the node disconnects."""
    # A platform may signal every process, but the node decides when its workers end. Unlike SIG_IGN, a
    # handler is not inherited by the programs that a task executes.
    signal.signal(signal.SIGTERM, lambda *_: None)
    control = socket.socket(fileno=os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    Presence.barred = partial(
        NotRunning,
        "a worker process cannot use handles, connect, or run a node",
        hint="pass the task its inputs as arguments, and return its result. In a script, put the startup "
        'code under `if __name__ == "__main__":`',
    )
    try:
        program = msgspec.json.decode(sys.argv.pop(), type=WorkerProgram)
        _import(program)
        add_context()
        configure(program.log_level, program.log_format, program.node, own_process=True)
    except BaseException:  # noqa: BLE001 - the node reports it
        control.sendall(framed(traceback.format_exc()))
        return
    control.sendall(framed(""))
    workers: set[int] = set()
    try:
        while True:
            command, descriptors, _, _ = socket.recv_fds(control, NUMBER.size, 2)
            if not command:
                break
            pid = NUMBER.unpack(command)[0]
            if pid:
                workers.remove(pid)
                control.sendall(NUMBER.pack(_kill(pid)))
            else:
                pid = _fork(control, *descriptors)
                workers.add(pid)
                control.sendall(NUMBER.pack(pid))
    finally:
        for pid in workers:
            _kill(pid)
        os._exit(0)  # A normal exit would wait for threads that the application started.


def _import(program: WorkerProgram) -> None:
    sys.path[:] = program.path
    for name, file in program.modules.items():
        if name != "__main__" and (name in sys.modules or "." in name or importlib.util.find_spec(name)):
            importlib.import_module(name)
            continue
        spec = importlib.util.spec_from_file_location(name.replace("__main__", _SCRIPT), file)
        if spec and spec.loader:
            spec.loader.exec_module(sys.modules.setdefault(spec.name, importlib.util.module_from_spec(spec)))


def _kill(pid: int) -> int:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def _fork(control: socket.socket, descriptor: int, dumps: int) -> int:
    _flush()
    os.set_inheritable(descriptor, False)
    os.set_inheritable(dumps, False)
    if pid := os.fork():
        os.setpgid(pid, pid)
        os.close(descriptor)
        os.close(dumps)
        return pid
    try:
        control.close()
        if sys.platform == "linux":  # Make the worker die if the template itself is killed.
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if (random := sys.modules.get("numpy.random")) is not None:
            random.seed()  # Otherwise all workers would generate the same random numbers.
        # The worker's children must not inherit the socket, or the node would not notice the worker's death.
        null = os.open(os.devnull, os.O_RDONLY)
        run_in_forked_children(partial(os.dup2, null, descriptor, inheritable=False))
        run_in_forked_children(partial(signal.signal, signal.SIGTERM, signal.SIG_DFL))
        faulthandler.register(DUMP_SIGNAL, dumps, all_threads=False)
        _work(socket.socket(fileno=descriptor))
    finally:
        os._exit(1)


def _work(node: socket.socket) -> NoReturn:
    reader = node.makefile("rb")
    while header := reader.read(NUMBER.size):
        request = msgspec.msgpack.decode(reader.read(NUMBER.unpack(header)[0]), type=JobRequest)
        reply = reply_to(JOBS[request.job], request)
        _flush()
        node.sendall(framed(reply))
    flush_spans()
    _flush()
    os._exit(0)


def reply_to(
    job: Job,
    request: JobRequest,
    on_error: Callable[[BaseException], object] = lambda _: None,
    *,
    is_simulated: bool = False,
) -> JobReply:
    """Call a job's function, and return its outcome. The job's memory limit applies to the whole process."""
    # These bindings contain no node, so handles cannot be used.
    bindings = Bindings({Presence: job.declared.presence} if is_simulated else {})
    run = request.step.path if request.step else ""
    CURRENT.set(Call(request.node, bindings, metadata=request.metadata, work=request.step, run=run))
    try:
        with resumed(request.metadata.context), _limited(0 if is_simulated else job.memory_mb):
            if request.first is not None:
                return JobReply(msgspec.msgpack.encode(_call_each(job, request, request.first, on_error)))
            given = msgspec.structs.asdict(job.declared.arguments.decode(request.arguments))
            return JobReply(_encoded(job, _managed(job)(**given)))
    except BaseException as error:  # noqa: BLE001 - even `sys.exit()` fails only the call
        cut_traceback(error)
        on_error(error)
        return _failed(job, error)


def _failed(job: Job, error: BaseException) -> JobReply:
    sent = job.declared.errors.to_failure_with_traceback(error)
    return JobReply(
        sent.detail,
        (sent.code, sent.message, sent.hint, sent.outcome, sent.traceback),
        is_last=isinstance(error, MemoryError),
        preserved=preserve_error(error),
        classes=classes_of(error),
    )


def _limited(memory_mb: int) -> ExitStack:
    """Limit the memory of this process until the returned stack is closed."""
    stack = ExitStack()
    if memory_mb and sys.platform == "linux":  # This limit does not cover what `malloc` allocates on macOS.
        before = resource.getrlimit(resource.RLIMIT_DATA)
        resource.setrlimit(resource.RLIMIT_DATA, (memory_mb << 20, before[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_DATA, before)
    return stack


def _managed(job: Job) -> Callable[..., object]:
    """Wrap a job's function to run in a separate context, inside the hooks of `App.around_attempt`."""
    parameters = job.declared.arguments.type.__struct_fields__

    def call(*args: object, **kwargs: object) -> object:
        RUNNING_JOB.set(job)
        step = CURRENT.get().work
        if isinstance(step, WorkerStep) and not job.declared.repeatable:
            SENT_BY_WORKER.set((step.step_key, SentMessages(), step.is_first_attempt))
        arguments = kwargs or dict(zip(parameters, args, strict=False))
        ProcessInputs.current = arguments
        try:
            with job.declared.presence.hooks.enter():
                return job.declared.call_here(arguments)
        finally:
            ProcessInputs.current = None

    return lambda *args, **kwargs: own_context().run(call, *args, **kwargs)


def _call_each(
    job: Job, request: JobRequest, first: int, on_error: Callable[[BaseException], object]
) -> SliceReply:
    """Call the function for each input of a slice, up to one that raises or exceeds the timeout."""
    function = _managed(job)
    call = CURRENT.get()
    step = request.step
    now = SystemClock().monotonic
    results = list[bytes]()
    room = MAX_BYTES // 4
    timeout_s = job.declared.timeout_s or math.inf
    ended = now()
    until = ended + SLICE_S
    try:
        for at, value in enumerate(job.declared.inputs.decode(request.arguments), first):
            call.work = step and msgspec.structs.replace(step, step_key=f"{step.step_key}-{at}")
            began = ended
            encoded = _encoded(job, function(value))
            ended = now()
            if ended - began > timeout_s:
                late = TimedOut(f"{job.declared.name} took more than its timeout_s of {timeout_s:g} s")
                return SliceReply(results, _failed(job, late))
            results.append(encoded)
            room = room - len(encoded)
            if room < 0 or ended > until:
                break
    except MemoryError:  # The worker must be replaced.
        raise
    except BaseException as error:  # noqa: BLE001 - as in `reply_to`
        cut_traceback(error)
        on_error(error)
        return SliceReply(results, _failed(job, error))
    return SliceReply(results)


def _encoded(job: Job, result: object) -> bytes:
    declared = job.declared
    try:
        encoded = declared.result.encode(result)
    except (TypeError, ValueError, OverflowError) as error:
        raise InvalidArgument(f"the result of the task {declared.name} cannot be stored: {error}") from error
    if len(encoded) > MAX_BYTES:
        raise TooLarge(
            f"the result of the task {declared.name} has more than {MAX_BYTES >> 20} MiB",
            hint="write it to a file or an object store, and return its location",
        )
    return encoded


def _flush() -> None:
    """Flush stdout. These processes are ended by a signal, which would lose buffered output."""
    with suppress(OSError, ValueError):
        sys.stdout.flush()
