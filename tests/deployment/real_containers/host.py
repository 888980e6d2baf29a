"""A host with real Docker and Kubernetes, which leaves nothing on this machine. `daemons.sh` says how."""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Literal

from lab.servers import linux
from requirements import PATH, not_tested, program, require_network_namespaces

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
TOOLS = ROOT / ".venv/containers"
DEBIAN = TOOLS / "debian.tar"
PYTHON = TOOLS / "python"
SECRETS = {"SECRET_KEY": "test", "POSTGRES_PASSWORD": "test"}


def require_real_containers() -> None:
    """End the calling test unless this machine can be such a host."""
    require_network_namespaces()
    if not Path("/sys/fs/cgroup/devices/cgroup.procs").exists():
        not_tested("real containers need cgroups v1")
    if not os.access("/sys/fs/cgroup/devices", os.W_OK):
        not_tested("real containers need cgroups, which are read-only here")
    unshare = [program("unshare"), "--mount", "--cgroup", "--pid", "--fork", "--mount-proc", "true"]
    if subprocess.call(unshare) != 0:
        not_tested("real containers need namespaces for mounts, cgroups and processes")
    if any(name == "docker0" for _, name in socket.if_nameindex()):
        not_tested("this machine has its own Docker, whose bridge the test's Docker would delete")
    program("openssl")
    if not (PYTHON.exists() and DEBIAN.exists()):  # They are installed last.
        not_tested("Docker and Kubernetes are not installed; run scripts/install.sh containers")


class Host:
    """Runs the clients of the daemons, such as `docker` and `kubectl`."""

    def __init__(self, folder: Path) -> None:
        tools = [str(TOOLS / place) for place in ("usr/bin", "usr/sbin", "conda/bin")]
        # Nothing is inherited, so that no client can find the user's own Docker or cluster.
        self.environment = SECRETS | {
            "PATH": os.pathsep.join([*tools, PATH]),
            "HOME": str(folder),
            "TOOLS": str(TOOLS),
            "DOCKER_HOST": f"unix://{folder}/docker.sock",
            "DOCKER_BUILDKIT": "0",
            "KUBECONFIG": str(HERE / "kubeconfig.yaml"),
        }

    def run(self, *command: str | Path) -> str:
        """Run a command that must succeed, and return its output."""
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command} failed:\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def succeeds(self, *command: str | Path) -> bool:
        """Run a command that may fail. pytest shows its output if the test fails."""
        return subprocess.call(command, env=self.environment) == 0

    @contextmanager
    def running(self, *command: str) -> Iterator[None]:
        with subprocess.Popen(command, env=self.environment) as process:
            try:
                yield
            finally:
                process.kill()


@contextmanager
def started_host(folder: Path, mode: Literal["builder", "docker", "kubernetes"]) -> Iterator[Host]:
    """Start the daemons. Except for a builder, they and the body share a new network namespace."""
    host = Host(folder)
    with ExitStack() as stack:
        if mode != "builder":
            network = linux.new_network()
            stack.callback(os.close, network)
            stack.enter_context(linux.entered(network))
        stack.callback(_print_logs, folder)
        # At its end, `Popen` closes the script's input and waits. In a session of its own, the script gets
        # no Ctrl-C that could interrupt its cleaning up.
        with subprocess.Popen(
            [HERE / "daemons.sh", mode],
            cwd=folder,
            env=host.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        ) as daemons:
            assert daemons.stdout is not None
            assert daemons.stdout.readline() == b"ready\n", "the daemons did not start"
            yield host
        assert daemons.returncode == 0, "the daemons were not cleaned up"


def _print_logs(folder: Path) -> None:
    for log in sorted(folder.glob("run/*.log")):
        print(f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}")
