"""A network namespace that has only loopback, for servers that listen everywhere and ask for no password."""

import os
import subprocess
import sys

import psutil
import pytest

_MARK = "IN_A_NAMESPACE"


def is_isolated() -> bool:
    """Return whether this process runs in such a namespace."""
    return _MARK in os.environ and {name for name, it in psutil.net_if_stats().items() if it.isup} == {"lo"}


def ran_isolated(request: pytest.FixtureRequest) -> bool:
    """Run the calling test again in a namespace of its own and return True, or raise if it fails there.

    Inside the namespace it returns False at once. So a test begins with `if ran_isolated(request): return`.
    """
    if _MARK in os.environ:
        return False
    again = 'ip link set lo up && exec "$@"', "sh", sys.executable, "-m", "pytest", request.node.nodeid
    command = ["unshare", "--net", "--map-root-user", "sh", "-c", *again]
    subprocess.run(command, cwd=request.config.rootpath, env=os.environ | {_MARK: "1"}, check=True)
    return True
