"""A team puts its own code into the Compose example, adds a service, and upgrades from 2.0.0."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from support.machine.faketime import needs_faketime
from support.released import RELEASE_2_0, source_of
from support.sql.postgres import required_binaries
from support.user.pages import ROOT, commands, programs
from support.waiting import until
from system.deploy.compose_project import EXAMPLE, PAGE, Project, private_keys

pytestmark = pytest.mark.extended

CLINIC = {
    "manage.py": """
import sys
from django.core.management import execute_from_command_line

execute_from_command_line(sys.argv)
""",
    "clinic/__init__.py": "",
    "clinic/settings.py": """
import os
from urllib.parse import urlsplit

url = urlsplit(os.environ["DATABASE_URL"])
address = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", **address}}
INSTALLED_APPS = ["ciphermq.django"]
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "clinic.urls"
SECRET_KEY = "for this test"
""",
    "clinic/asgi.py": """
from django.core.asgi import get_asgi_application

application = get_asgi_application()
""",
    "clinic/jobs.py": """
from django.db import connection
import ciphermq

service = ciphermq.Service("clinic", database=connection)

@service.handler(senders=["clinic"])
def admit(patient: str, db):
    print("admitted", patient, flush=True)
""",
    "clinic/urls.py": """
from django.http import HttpResponse
from django.urls import path
from clinic.jobs import service

def arrive(request):
    with service.transaction() as db:
        service.send(db, "Ada", to="clinic")
    return HttpResponse()

urlpatterns = [path("health/ready", lambda request: HttpResponse()), path("arrive", arrive)]
""",
}
BILLING_HANDLER = """
@service.handler(senders=["shop"])
def bill(order_id: int, db):
    db.execute("INSERT INTO public.invoices VALUES (%s, 'billing')", [order_id])
"""


@pytest.mark.needs("django")
def test_a_django_project_replaces_the_example_on_the_same_volumes(project: Project) -> None:
    project.type("./make-secrets && docker compose run --rm setup && rm app/shop.py app/migrate.py")
    (project.directory / "app/clinic").mkdir()
    for name, text in CLINIC.items():
        (project.directory / "app" / name).write_text(text)
    (diff,) = programs(PAGE, "diff", "Put in your own application")
    for old, new in re.findall(r"^-(.*)\n\+(.*)", diff, re.MULTILINE):
        project.edit("compose.yaml", old, new)
    variables = "  environment: &environment\n"
    settings = "    DJANGO_SETTINGS_MODULE: clinic.settings\n"
    project.edit("compose.yaml", variables, variables + settings)

    project.type("docker compose up --detach --wait && curl http://127.0.0.1:8000/arrive")
    workers = project.containers["worker"]
    until(lambda: any("admitted Ada" in each.log.read_text() for each in workers), "the job")


def add_billing(project: Project) -> None:
    """Follow the manual, and let the second service bill the orders."""
    names, workers = programs(PAGE, "yaml", "Add a second service")
    project.edit("compose.yaml", "x-services: &services shop\n", names)
    project.edit("compose.yaml", "\n  migrate: #", f"\n{workers}\n  migrate: #")
    (service,) = programs(PAGE, "python", "Add a second service")
    program = f"import os\nimport ciphermq\n{service}{BILLING_HANDLER}"
    (project.directory / "app/billing.py").write_text(program)
    with (project.directory / "app/migrate.py").open("a") as migration:
        migration.write('    db.execute("CREATE SCHEMA IF NOT EXISTS billing")\n')
    project.edit("app/shop.py", 'to="shop"', 'to="billing"')


def test_a_second_service_gets_an_identity_and_is_restored_with_all_others(
    project: Project,
) -> None:
    project.type("./make-secrets && docker compose run --rm setup")
    add_billing(project)
    project.follow("Deploy")
    project.assert_billed_once(1)
    project.type("docker compose exec ca ciphermq identity add reports --no-passphrase")
    project.type("docker compose stop billing-worker")
    project.order(3)
    project.follow("Back up")
    project.assert_billed_once(4)
    keys = private_keys(project.volumes)
    assert private_keys(project.directory / "backup") == keys

    project.type("docker compose down --volumes")
    project.follow("Restore")
    project.order(1)
    project.assert_billed_once(5)
    assert private_keys(project.volumes) == keys


def test_an_identity_from_the_cas_container_moves_when_it_is_listed(project: Project) -> None:
    project.type("./make-secrets && docker compose run --rm setup")
    project.type("docker compose run --rm ca ciphermq identity add billing --no-passphrase")
    keys = private_keys(project.volumes / "ca/identities/billing")
    assert keys
    project.edit("compose.yaml", "&services shop\n", "&services shop, billing\n")
    project.type("./make-secrets && docker compose run --rm setup")
    assert private_keys(project.volumes / "shop/identities/billing") == keys
    assert not private_keys(project.volumes / "ca") & keys


def test_an_identity_that_the_workers_could_not_open_is_not_moved(project: Project) -> None:
    project.type("./make-secrets && docker compose run --rm setup")
    project.type("docker compose run --rm ca ciphermq identity add billing")
    project.edit("compose.yaml", "&services shop\n", "&services shop billing\n")
    project.type("./make-secrets")
    done = project.run("setup", [])
    assert done.returncode == 1
    assert private_keys(project.volumes / "ca/identities/billing")

    (remedy,) = re.findall("'(docker compose .*)'", done.stderr)
    project.type(f"{remedy} && docker compose run --rm setup")
    assert not (project.volumes / "shop/identities/billing/key.pass").exists()


def test_a_failed_migration_replaces_no_container() -> None:
    (deploy,) = commands(PAGE, "Deploy new code")
    script = f'docker() {{ echo "$2"; false; }}; {deploy}'
    assert subprocess.run(["sh", "-c", script], capture_output=True, check=False).stdout == b"run\n"


def test_the_database_alone_is_restored_from_a_dump(project: Project) -> None:
    project.follow("Deploy")
    project.assert_billed_once(1)
    project.type("mkdir dumps && docker compose stop worker")
    project.type("docker compose exec -T db pg_dump --username shop -Fc shop > dumps/FILE")
    project.order(3)
    project.follow("Restore only the database")
    project.order(1)
    project.assert_billed_once(2)


def check_out_2_0(project: Project, source: Path) -> Path:
    """Switch the project to the example and the code of 2.0.0, and return that release's page."""
    page = f"docs/{PAGE}.md"
    archive = subprocess.check_output(
        ["git", "archive", RELEASE_2_0, "examples/compose", page], cwd=ROOT
    )
    top = project.directory.parents[1]
    subprocess.run(["tar", "-x", "-C", top], input=archive, check=True)
    project.release = {"PYTHONPATH": str(source)}
    return top / page


@needs_faketime
def test_the_volumes_and_a_backup_of_2_0_keep_working(
    project: Project, tmp_path_factory: pytest.TempPathFactory
) -> None:
    psql = subprocess.check_output([required_binaries() / "psql", "--version"], text=True)
    if "(PostgreSQL) 14." in psql:
        pytest.skip("the stack of 2.0.0 has PostgreSQL 17, and uses a command that psql 14 lacks")
    old_page = check_out_2_0(project, source_of(RELEASE_2_0, tmp_path_factory))
    for line in commands(old_page, "Deploy"):
        project.type(line)
    project.assert_billed_once(1)
    project.type("docker compose stop worker")
    project.order(2)
    for line in commands(old_page, "Back up")[:-1]:
        project.type(line)
    project.type("docker compose down && mv backup backup-2.0")
    keys = private_keys(project.volumes)

    # After the upgrade, the waiting orders are billed, and the new backup has the old keys.
    private = shutil.ignore_patterns(".env", "secrets", "backup", "dumps")
    shutil.copytree(EXAMPLE, project.directory, ignore=private, dirs_exist_ok=True)
    project.release = {}
    # A first attempt without the old .env must not make `setup` refuse that file afterwards.
    project.type("mv .env old.env && ./make-secrets && docker compose run --rm setup")
    project.type("mv old.env .env")
    project.follow("Deploy")
    project.assert_billed_once(4)
    project.follow("Back up")
    assert private_keys(project.directory / "backup") == keys
    # A rollback finds its identity where 2.0.0 has put it.
    assert (project.volumes / "shop/identity/key.pem").read_bytes() in keys
    assert not (project.volumes / "shop/identity").is_symlink()

    # The old backup is restored when its certificates have expired.
    project.type("docker compose down --volumes && rm -r backup && mv backup-2.0 backup")
    project.set_day(35)
    for line in commands(PAGE, "Restore")[:-1]:
        project.type(line)
    project.follow("Revive a stack that was off")
    project.order(1)
    project.assert_billed_once(4)
