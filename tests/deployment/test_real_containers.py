"""The files in deploy/ work, unchanged, in real Docker and in real pods.

Debian 13 with conda-forge's Python stands in for the base images. Kubernetes has one node, and neither
kube-proxy nor DNS. Nothing enforces its network policies.
"""

import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest
from real_containers.host import ROOT, SECRETS, Host, require_real_containers, started_host
from real_containers.images import build_images

import coterie

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

COMPOSE = ("docker-compose", "--file", ROOT / "deploy/compose.yaml")
DOCTOR = ("python", "manage.py", "coterie", "doctor")
MEMBERS = "http://localhost:8000/members"
OBEYED_SIGTERM = {0, 128 + signal.SIGTERM}
"""The exit statuses of a container that has stopped when it was asked. After SIGKILL, the status is 137."""

LEAVE_AN_ORPHAN = """
import os, pathlib, subprocess, time

orphan = int(subprocess.check_output("sleep infinity >/dev/null & echo $!", shell=True))
os.kill(orphan, 9)
# A zombie keeps its entry until its new parent reaps it. That is PID 1, and this program would never do it.
while os.getpid() != 1 and pathlib.Path(f"/proc/{orphan}").exists():
    time.sleep(0.1)
print("zombie" if pathlib.Path(f"/proc/{orphan}").exists() else "reaped")
"""


@pytest.fixture(scope="module")
def folder_with_images(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    require_real_containers()
    folder = tmp_path_factory.mktemp("host")
    try:
        with started_host(folder, "builder") as host:
            build_images(host, folder)
        yield folder
    finally:
        shutil.rmtree(folder)  # pytest would keep these gigabytes.


@pytest.fixture
def docker(folder_with_images: Path) -> Iterator[Host]:
    with started_host(folder_with_images, "docker") as host:
        yield host
        remove_compose_project(host)


@pytest.fixture
def kubernetes(folder_with_images: Path) -> Iterator[Host]:
    with started_host(folder_with_images, "kubernetes") as host:
        yield host
        host.succeeds("kubectl", "describe", "pods")
        host.succeeds("kubectl", "logs", "--selector=app", "--all-containers", "--prefix", "--tail=30")
        remove_compose_project(host)


def remove_compose_project(host: Host) -> None:
    """Print the logs and remove the containers, which the next test's Docker would start again."""
    host.succeeds(*COMPOSE, "logs", "--tail=30")
    host.run(*COMPOSE, "down", "--volumes", "--remove-orphans", "--timeout=0")


def until(is_met: Callable[[], object]) -> None:
    while not is_met():
        time.sleep(0.5)


def web_answers() -> bool:
    try:
        httpx.get(MEMBERS, timeout=None, trust_env=False)
    except httpx.TransportError:
        return False
    return True


def sign_up(member: str) -> None:
    httpx.put(f"{MEMBERS}/{member}", timeout=None, trust_env=False).raise_for_status()


def credits_of(member: str) -> int:
    return httpx.get(f"{MEMBERS}/{member}", timeout=None, trust_env=False).json()["credits"]


def assert_gets_one_bonus(member: str) -> None:
    until(lambda: credits_of(member))
    assert credits_of(member) == 10


def test_the_image_leaves_no_zombie(docker: Host) -> None:
    assert docker.run("docker", "run", "--rm", "mysite:1", "python", "-c", LEAVE_AN_ORPHAN) == "reaped"


def test_the_image_of_the_peers_runs_the_command_coterie(docker: Host) -> None:
    assert coterie.__version__ in docker.run("docker", "run", "--rm", "shop:1", "--version")


def test_compose_runs_the_project(docker: Host) -> None:
    docker.run(*COMPOSE, "up", "--detach", "--no-build", "--pull=never")
    until(web_answers)
    sign_up("ada")
    assert_gets_one_bonus("ada")
    docker.run(*COMPOSE, "exec", "-T", "worker", *DOCTOR)

    docker.run(*COMPOSE, "stop", "web", "worker")
    for container in ("mysite-web-1", "mysite-worker-1", "mysite-worker-2"):
        assert int(docker.run("docker", "wait", container)) in OBEYED_SIGTERM, container


def test_a_starting_worker_of_compose_obeys_sigterm(docker: Host) -> None:
    # Without its database, the worker does not get to the end of its start.
    worker = docker.run(*COMPOSE, "run", "--detach", "--no-deps", "worker")
    until(lambda: docker.succeeds("docker", "exec", worker, "pgrep", "--exact", "celery"))
    docker.run("docker", "stop", worker)
    assert int(docker.run("docker", "wait", worker)) in OBEYED_SIGTERM


def test_kubernetes_runs_the_project(kubernetes: Host) -> None:
    """This is one test, because a cluster takes long to start."""
    deploy(kubernetes)
    with kubernetes.running("kubectl", "port-forward", "service/web", "8000:80"):
        until(web_answers)
        sign_up("ada")
        assert_gets_one_bonus("ada")
        kubernetes.run("kubectl", "exec", "deploy/worker", "--", *DOCTOR)

        kubernetes.run("kubectl", "rollout", "restart", "deploy/worker")
        sign_up("grace")
        kubernetes.run("kubectl", "rollout", "status", "deploy/worker")
        assert_gets_one_bonus("grace")

        scale_workers(kubernetes, 0)
        sign_up("edsger")
        assert credits_of("edsger") == 0
        scale_workers(kubernetes, 1)
        assert_gets_one_bonus("edsger")

    assert exit_status_of_a_pod_that_is_stopped_while_starting(kubernetes) in OBEYED_SIGTERM


def deploy(host: Host) -> None:
    """Follow the guide. The PostgreSQL that it asks for is that of the Compose file."""
    host.run(*COMPOSE, "up", "--wait", "--pull=never", "postgres")
    address = "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    postgres = host.run("docker", "inspect", address, "mysite-postgres-1")
    secret = SECRETS | {"ALLOWED_HOSTS": "localhost", "POSTGRES_HOST": postgres}
    literals = [f"--from-literal={name}={value}" for name, value in secret.items()]
    host.run("kubectl", "create", "secret", "generic", "mysite", *literals)
    host.run("kubectl", "apply", "--filename", ROOT / "deploy/kubernetes.yaml")
    host.run("kubectl", "rollout", "status", "deploy/web")
    host.run("kubectl", "rollout", "status", "deploy/worker")


def worker_pods(host: Host) -> list[str]:
    return host.run("kubectl", "get", "pods", "--selector=app=mysite-worker", "--output=name").split()


def scale_workers(host: Host, count: int) -> None:
    host.run("kubectl", "scale", "deploy/worker", f"--replicas={count}")
    until(lambda: len(worker_pods(host)) == count)


def exit_status_of_a_pod_that_is_stopped_while_starting(host: Host) -> int:
    scale_workers(host, 0)
    # The init container still finds the database. The worker does not, so it stays in its start.
    host.run("kubectl", "set", "env", "deploy/worker", "--containers=worker", "POSTGRES_PORT=1")
    host.run("kubectl", "rollout", "status", "deploy/worker")
    scale_workers(host, 1)
    [pod] = worker_pods(host)
    until(lambda: host.succeeds("kubectl", "exec", pod, "--", "pgrep", "--exact", "celery"))

    # A finalizer keeps the record of a deleted pod, and with it the exit status.
    host.run("kubectl", "patch", pod, '--patch={"metadata": {"finalizers": ["example.com/keep"]}}')
    host.run("kubectl", "scale", "deploy/worker", "--replicas=0")
    exit_status = "--output=jsonpath={.status.containerStatuses[0].state.terminated.exitCode}"
    until(lambda: host.run("kubectl", "get", pod, exit_status))
    return int(host.run("kubectl", "get", pod, exit_status))
