"""`pytest --races` on a project with pairs of faulty and cured views."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import servers

pytestmark = pytest.mark.ci

HARMFUL = {
    "sent before the commit: POST shop.views.faulty_early_task",
    "done twice: POST shop.views.faulty_webhook",
    "wrong value: POST /take (faulty_ninja)",
    "wrong value: POST shop.views.faulty_after_an_insert",
    "wrong value: POST shop.views.faulty_upload",
    "fails from then on: POST shop.views.faulty_signup",
    "done twice: POST shop.views.faulty_api",
    "done twice: POST shop.views.faulty_mail",
    "done twice: POST shop.views.faulty_payment",
    "done twice: POST shop.views.faulty_sending",
    "wrong value: POST shop.views.faulty_async",
    "wrong value: POST shop.views.faulty_raw_sql",
    "wrong value: middleware shop.views.faulty_middleware",
    "wrong value: task shop.views.faulty_task",
}
REFUSED = {
    "subprocess": "it starts a subprocess",
    "file": "it changes",
    "connecting": "it connects to ('127.0.0.1', 9)",
    "open_socket": "it uses a network connection that was already open",
    "crashing": "it ended its process with exit code 3",
}
PYTEST = "pytest shop/checks.py --races"
RUNNER = "django test --testrunner coterie.testing.races.runner.RaceRunner"


class Site:
    def __init__(self, folder: Path) -> None:
        self.folder = Path(shutil.copytree(Path(__file__).with_name("site"), folder / "site"))
        self.database: dict[str, object] = {"ENGINE": "django.db.backends.sqlite3"}

    def configure(self, text: str) -> None:
        (self.folder / "pyproject.toml").write_text(f"[tool.coterie.races]\n{text}")

    def run(self, command: str, *, status: int) -> str:
        variables = {"DJANGO_SETTINGS_MODULE": "settings", "DATABASE": json.dumps(self.database)}
        done = subprocess.run(
            [sys.executable, "-m", *shlex.split(command)],
            cwd=self.folder,
            env={"PATH": os.environ["PATH"], **variables},
            capture_output=True,
            text=True,
            check=False,
        )
        output = done.stdout + done.stderr
        assert done.returncode == status, output
        assert not re.search("^(FAILED|ERROR )", output, re.MULTILINE), output
        return output


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def titles(output: str) -> set[str]:
    return set(re.findall(r"^\w[\w ]+: (?:[A-Z]+|task|middleware) [^,]*", output, re.MULTILINE))


def check_whole_report(output: str) -> None:
    assert titles(output) == HARMFUL, output
    assert "cured" not in output.replace("cured_task", "")
    assert "  fails once: POST shop.views.warned_signup" in output
    assert "  both succeed: POST shop.views.warned_unless_it_charges" in output
    assert "  both succeed: POST shop.views.warned_form" in output
    assert "faulty_upload, where take_one() updates shop_order" in output  # And not in `Order.save`.
    assert output.count("\ndone twice: POST shop.views.faulty_payment") == 1
    assert output.count("\ndone twice: POST shop.views.faulty_webhook") == 2
    for way, reason in REFUSED.items():
        assert f"POST shop.views.escapes_by_{way}: {reason}" in output


@pytest.mark.servers("postgres")
def test_on_postgres_each_fault_is_found_and_no_cure_is_reported(site: Site) -> None:
    url = urlsplit(servers.postgres_url())
    site.database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": servers.fresh_name("races"),
        "HOST": url.hostname,
        "PORT": url.port,
        "USER": url.username,
        "PASSWORD": url.password,
    }
    check_whole_report(site.run(f"{PYTEST} -k 'not Hanging'", status=1))


@pytest.mark.nightly
def test_djangos_runner_finds_the_same_in_a_sqlite_file(site: Site) -> None:
    site.database["TEST"] = {"NAME": "test.db"}
    check_whole_report(site.run(f"{RUNNER} shop.checks -k Views -k Traces -k Functions", status=1))
    assert [each.name for each in (site.folder / "media").iterdir()] == ["scan.txt"]


@pytest.mark.nightly
@pytest.mark.parametrize("command", [f"{PYTEST} -n 2", f"{RUNNER} shop.checks --parallel 2"])
def test_several_processes_give_one_report_even_if_a_trial_hangs(site: Site, command: str) -> None:
    output = site.run(command, status=1)
    check_whole_report(output)
    assert "POST shop.views.hangs: it did not finish within" in output


@pytest.mark.nightly
def test_the_report_shows_both_calls_and_a_command_that_repeats_it(site: Site) -> None:
    output = site.run(f"{PYTEST} -k faulty_payment", status=1)
    assert re.search(r"^ +order = Order.objects.get\(\) +\|$", output, re.MULTILINE)
    assert re.search(r"^ +\| +Payment.objects.create\(order=order\)$", output, re.MULTILINE)
    assert "rows in shop_payment: 2, but 1 one after the other" in output
    (command,) = re.findall("Repeat it: (.*)", output)
    assert titles(site.run(command, status=1)) == titles(output)


def test_accepted_and_ignored_findings_and_warnings_do_not_fail_the_run(site: Site) -> None:
    site.configure('accept = ["done twice: POST shop.views.faulty_mail, *"]\nignore-tables = ["shop_pay*"]')
    output = site.run(f"{PYTEST} -k 'faulty_mail or faulty_payment or warned'", status=0)
    assert "0 harmful, 3 warnings and 1 accepted" in output


@pytest.mark.nightly
def test_the_printed_baseline_lets_only_new_races_fail(site: Site) -> None:
    output = site.run(f"{PYTEST} -k 'faulty_payment or many_operations'", status=1)
    (baseline,) = re.findall(r"accept = \[.*?\n  \]", output, re.DOTALL)
    site.configure(baseline)
    site.run(f"{PYTEST} -k many_operations", status=0)
    site.configure(re.sub(".*shop_subscriber.*", "", baseline))
    assert "1 harmful" in site.run(f"{PYTEST} -k many_operations", status=1)


@pytest.mark.nightly
def test_a_misspelt_setting_is_refused(site: Site) -> None:
    site.configure("ignore_tables = []")
    assert "`ignore-tables`" in site.run(PYTEST, status=pytest.ExitCode.USAGE_ERROR)


@pytest.mark.nightly
def test_a_kill_between_commits_is_an_option(site: Site) -> None:
    assert titles(site.run(f"{PYTEST}-kill -k payment", status=1)) == {
        "done twice: POST shop.views.faulty_payment",
        "half done after a crash: POST shop.views.faulty_payment",
    }


@pytest.mark.nightly
def test_without_the_flag_coterie_is_not_even_imported(site: Site) -> None:
    (site.folder / "test_it.py").write_text("import sys\ndef test(): assert 'coterie' not in sys.modules")
    site.run("pytest test_it.py", status=0)
