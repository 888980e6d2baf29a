"""The admin of examples/django_shop, set up as its guide says."""

import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from free_ports import free_ports
from ops.console.console_lab import PATIENCE_S, wait_until

pytestmark = pytest.mark.nightly

MANAGE = (sys.executable, str(Path(__file__).parents[4] / "examples" / "django_shop" / "manage.py"))


def answers(web: httpx.Client) -> bool:
    try:
        return web.get("/admin/").is_success
    except httpx.ConnectError:
        return False


def test_a_superuser_logs_in_and_sees_runs_and_schedules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PGDATABASE", raising=False)
    monkeypatch.setenv("DJANGO_SUPERUSER_PASSWORD", "secret")
    subprocess.run([*MANAGE, "migrate"], check=True)
    subprocess.run([*MANAGE, "createsuperuser", "--noinput", "--username=ada", "--email="], check=True)
    address = f"127.0.0.1:{free_ports()}"
    with (
        subprocess.Popen([*MANAGE, "runserver", "--insecure", "--noreload", address]) as server,
        httpx.Client(base_url=f"http://{address}", follow_redirects=True, timeout=PATIENCE_S) as web,
    ):
        try:
            wait_until(lambda: answers(web))
            login = {"username": "ada", "password": "secret", "csrfmiddlewaretoken": web.cookies["csrftoken"]}
            index = web.post("/admin/login/?next=/admin/", data=login).text
            for path in "/admin/coterie/run/", "/admin/coterie/schedule/":
                assert f'href="{path}"' in index
                page = web.get(path).raise_for_status().text
                assert "errornote" not in page
                files = re.findall(r'"(/static/[^"]+\.(?:css|js))"', page)
                assert "/static/coterie/admin.css" in files
                assert [each for each in files if not web.get(each).is_success] == []
        finally:
            server.terminate()
