"""Builds the images of `deploy/`, on stand-ins for their base images. No image is pulled."""

import ast
import os
import shutil
import ssl
import subprocess
import sys
from pathlib import Path

from .host import DEBIAN, HERE, PYTHON, ROOT, Host

STAND_INS = {"python": "python:3.15-slim", "postgres": "postgres:17", "pause": "localhost/pause:1"}
PIP_SETTINGS = {"index-url", "extra-index-url", "trusted-host", "proxy", "timeout", "default-timeout"}
APT_SETTINGS = ("Acquire::http", "Acquire::Check-")
PROXY_VARIABLES = {"http_proxy", "https_proxy", "no_proxy"}
CERTIFICATES = "ssl/certs/ca-certificates.crt"


def build_images(host: Host, folder: Path) -> None:
    context = shutil.copytree(HERE / "stand_ins", folder / "stand_ins")
    _copy_download_settings(context / "etc")
    shutil.copytree(PYTHON, context / "python", symlinks=True)
    host.run("docker", "import", DEBIAN, "debian")
    for stage, name in STAND_INS.items():
        _build(host, name, context / "Containerfile", context, f"--target={stage}")
    _build(host, "mysite:1", ROOT / "deploy/Containerfile", ROOT)
    _build(host, "shop:1", ROOT / "deploy/peers/Containerfile", ROOT)
    # Compose will have no network to build with, so it gets the image under the names that it would give.
    for service in ("migrate", "web", "worker"):
        host.run("docker", "tag", "mysite:1", f"mysite-{service}")


def _build(host: Host, name: str, file: Path, context: Path, *options: str) -> None:
    proxies = [
        f"--build-arg={variable}={value}"
        for variable, value in os.environ.items()
        if variable.lower() in PROXY_VARIABLES
    ]
    host.run(
        "docker", "build", "--network=host", f"--tag={name}", f"--file={file}", *proxies, *options, context
    )


def _copy_download_settings(etc: Path) -> None:
    """Fill an image's /etc, so that its pip and apt work wherever those of this machine do."""
    (etc / CERTIFICATES).parent.mkdir(parents=True)
    trusted = ssl.get_default_verify_paths().cafile or f"/etc/{CERTIFICATES}"
    shutil.copyfile(os.environ.get("PIP_CERT", trusted), etc / CERTIFICATES)

    pip = {"cert": f"/etc/{CERTIFICATES}"} | _pip_settings()
    (etc / "pip.conf").write_text("[global]\n" + "".join(f"{name} = {pip[name]}\n" for name in pip))

    apt = subprocess.check_output(["apt-config", "dump"], text=True).splitlines(keepends=True)
    (etc / "apt/apt.conf.d").mkdir(parents=True)
    (etc / "apt/apt.conf.d/99machine").write_text("".join(s for s in apt if s.startswith(APT_SETTINGS)))


def _pip_settings() -> dict[str, str]:
    listed = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
    settings = {}
    # pip lists its variables first, as `:env:.proxy='...'`. They come last here, to win over its files.
    for line in reversed(listed.splitlines()):
        key, _, value = line.partition("=")
        name = key.rpartition(".")[2]
        if name in PIP_SETTINGS:
            settings[name] = " ".join(ast.literal_eval(value).split())
    return settings
