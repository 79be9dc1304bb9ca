"""Takes the guide's server through deploys, reboots, a power cut and a restore.

The commands come from the guide itself. The argument is a directory for the guest's files, where
Debian's part is kept for the next run.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from pathlib import Path

from support.user.pages import ROOT, blocks, commands, programs

HERE = Path(__file__).parent
PAGE = "operations/production"
PYTHON = commands(PAGE, "Get Python")[0].rpartition("python=")[2]
"""The version that the guide installs, because Debian's own Python is too old."""
NEW_DEPENDENCY = "iniconfig"
"""A small package that CipherMQ doesn't need, and that the application begins to use."""


class Guest:
    """The emulated machine, which the script `guest` controls."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def control(self, verb: str, *words: str) -> None:
        subprocess.run([HERE / "guest", verb, self.directory, *words], check=True)

    def run(self, *lines: str) -> None:
        """Run shell commands as root. At the first failure, exit with their output."""
        script = "\n".join([(HERE / "helpers.sh").read_text(), *lines, ""])
        command = [HERE / "guest", "run", self.directory]
        done = subprocess.run(command, input=script, text=True, stdout=subprocess.PIPE, check=False)
        with (self.directory / "commands.log").open("a") as log:
            log.write(done.stdout)
        if done.returncode:
            sys.exit(f"{done.stdout}\nFAILED, with status {done.returncode}")

    def replace(self, date: str) -> None:
        """Boot a new server, which has the application and has never run CipherMQ."""
        self.control("cut")
        self.control("disk")
        self.control("boot", date)
        self.run("useradd --system app", "chown -R app: /srv/app /srv/jobs")


def the_image_is_built(guest: Guest) -> None:
    guest.control("build")
    guest.control("python", PYTHON)
    root = guest.directory / "root"
    wheels = root / "wheels"
    for directory in (wheels, root / "srv/app", root / "srv/jobs/1", guest.directory / "share"):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
    (guest.directory / "commands.log").write_text("")

    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    subprocess.run(
        [*pip, "wheel", "--no-deps", "--no-build-isolation", "-w", wheels, ROOT], check=True
    )
    download = ["download", "--python-version", PYTHON, "--only-binary", ":all:", "-d", wheels]
    subprocess.run([*pip, *download, *wheels.iterdir(), NEW_DEPENDENCY], check=True)
    # Under emulation the installation would take many minutes. So the guide's first `pip install`
    # finds its work done.
    guest.control("venv", "/opt/ciphermq", "ciphermq")

    for name, program in zip(("billing.py", "shop.py"), programs("start/tutorial"), strict=True):
        (root / "srv/app" / name).write_text(program)
    (root / "srv/app/requirements.txt").write_text("ciphermq\n")
    shutil.copy(HERE / "jobs.py", root / "srv/jobs/1")
    (root / "root/.profile").write_text(*blocks(PAGE, "sh", "Install"))


def the_guide_starts_the_services_after_a_trial_as_root(guest: Guest) -> None:
    guest.replace("now")
    *preparation, install_services = commands(PAGE, "Install")
    guest.run(*preparation)
    guest.run(
        "/opt/ciphermq/bin/python shop.py 'a trial'",
        install_services,
        "eventually each_order_has_one_invoice",
        "systemctl start ciphermq-renewal",
        "fails runuser --user ciphermq -- test -r $CIPHERMQ_HOME/identities/shop/key.pem",
        "fails runuser --user app -- test -r $CIPHERMQ_HOME/ca/ca.key",
    )


def the_services_serve_metrics(guest: Guest) -> None:
    guest.run(
        *commands(PAGE, "Set variables, and serve metrics"),
        "metrics 9464 | grep ciphermq_service_ready",
        "metrics 9465 | grep ciphermq_service_ready",
    )


def a_deploy_fails_until_its_dependency_is_installed(guest: Guest) -> None:
    guest.run(
        f"echo 'import {NEW_DEPENDENCY}' >> billing.py",
        f"echo {NEW_DEPENDENCY} >> requirements.txt",
        "fails systemctl restart ciphermq-billing",
        "systemctl stop ciphermq",  # a broker that is down must not fail the deploy
        *commands(PAGE, "Deploy new code"),
        "systemctl start ciphermq",
        "order_is_billed 'two chairs'",
    )


def a_repeated_installation_takes_effect(guest: Guest) -> None:
    guest.run(
        "ciphermq service install billing --url cmq://127.0.0.1:7443 --now",
        "grep --text cmq://127.0.0.1:7443 /proc/$(pid_of ciphermq-billing)/cmdline",
        "ciphermq service install --config $CIPHERMQ_HOME/server/config.toml --user queue --now",
        "[[ $(ps -o user= $(pid_of ciphermq)) == queue ]]",
        "order_is_billed 'a shelf'",
    )


def a_deploy_behind_a_link_waits_for_a_long_job(guest: Guest) -> None:
    overrides = "/etc/systemd/system/ciphermq-jobs.service.d"
    guest.run(
        # The shorter timeout saves the test two minutes.
        f"mkdir {overrides}",
        f"printf '%s\\n' [Service] TimeoutStopSec=10 MemoryMax=400M > {overrides}/test.conf",
        "cp -a /srv/jobs/1 /srv/jobs/2; ln -s 1 /srv/jobs/current; cd /srv/jobs/current",
        "ciphermq identity add jobs --no-passphrase --passphrase-file ~/ca.passphrase",
        "ciphermq service install jobs --now",
        "as_app jobs.py long",
        "eventually has_logged ciphermq-jobs 'long job begins in release 1'",
        "ln -sfn 2 /srv/jobs/current; before=$(pid_of ciphermq-jobs)",
        "systemctl restart ciphermq-jobs & sleep 25",
        "[[ $(pid_of ciphermq-jobs) == $before ]]",
        "touch /srv/jobs/finish; wait $!",
        "has_logged ciphermq-jobs 'long job ends'",
        "[[ $(readlink /proc/$(pid_of ciphermq-jobs)/cwd) == /srv/jobs/2 ]]",
    )


def a_service_outlives_a_child_that_the_kernel_kills(guest: Guest) -> None:
    guest.run(
        "before=$(pid_of ciphermq-jobs)",
        "as_app /srv/jobs/2/jobs.py greedy",
        "eventually has_logged ciphermq-jobs 'child has ended with -9'",
        "as_app /srv/jobs/2/jobs.py next",
        "eventually has_logged ciphermq-jobs 'next job ends'",
        "[[ $(pid_of ciphermq-jobs) == $before ]]",
        "fails has_logged ciphermq-jobs 'long job begins in release 2'",
        "systemctl disable --now ciphermq-jobs",
    )


def the_proxy_saves_its_configuration(guest: Guest) -> None:
    guest.run(
        "ciphermq service install proxy --config /etc/amqp/proxy.toml --user proxy --now",
        "ciphermq-proxy-ctl /run/ciphermq-proxy/ciphermq-proxy CONFIG SAVE",
        "test -s /etc/amqp/proxy.toml",
        "systemctl disable --now ciphermq-proxy",
    )


def an_order_is_billed_after_a_step_of_the_clock(guest: Guest) -> None:
    guest.run(
        "date --set '+10 minutes'",
        "order_is_billed 'a clock'",
        "fails has_logged ciphermq-shop 'ahead of the broker'",
    )


def a_waiting_order_is_billed_after_ten_days_without_power(guest: Guest) -> None:
    guest.run("systemctl stop ciphermq-billing", "as_app shop.py 'one desk'")
    guest.control("stop")
    # The timer's next regular run is then almost an hour away, and can't hide a failed one.
    guest.control("boot", "+10 days 12:01")
    guest.run(
        "eventually each_order_has_one_invoice",
        "fails systemctl is-failed ciphermq-renewal",
    )


def a_power_cut_loses_no_order_and_bills_none_twice(guest: Guest) -> None:
    guest.run(
        "as_app -c 'import shop\nwhile True: shop.place_order(\"a lamp\")' &>/dev/null &",
        "eventually has_more_than 10 invoices",
    )
    guest.control("cut")
    guest.control("boot", "+11 days 12:01")
    guest.run(
        "has_more_than 10 orders",
        "order_is_billed 'a candle'",
    )


def a_backup_is_restored_onto_a_new_server(guest: Guest) -> None:
    guest.run(
        "systemctl stop ciphermq-billing",
        "as_app shop.py 'a safe'",
        *commands(PAGE, "Back up"),
        "tar -cf /share/backup.tar -C / var/backups/ciphermq root/ca.passphrase",
    )
    guest.replace("+20 days 12:01")  # the backup's CRL has expired by then
    guest.run("tar -xf /share/backup.tar -C /", *commands(PAGE, "Restore onto a new server"))
    guest.run(
        "has_more_than 10 orders",
        "order_is_billed 'a new server'",
        "ciphermq queues",
        "metrics 9464 | grep ciphermq_service_ready",
    )


def the_uninstall_leaves_nothing_behind(guest: Guest) -> None:
    guest.run(
        *commands(PAGE, "Uninstall"),
        "fails pgrep --full /opt/ciphermq",
        "[[ -z $(find /etc /opt /var/lib -name '*ciphermq*') ]]",
        "fails id ciphermq",
    )


STEPS = (
    the_image_is_built,
    the_guide_starts_the_services_after_a_trial_as_root,
    the_services_serve_metrics,
    a_deploy_fails_until_its_dependency_is_installed,
    a_repeated_installation_takes_effect,
    a_deploy_behind_a_link_waits_for_a_long_job,
    a_service_outlives_a_child_that_the_kernel_kills,
    the_proxy_saves_its_configuration,
    an_order_is_billed_after_a_step_of_the_clock,
    a_waiting_order_is_billed_after_ten_days_without_power,
    a_power_cut_loses_no_order_and_bills_none_twice,
    a_backup_is_restored_onto_a_new_server,
    the_uninstall_leaves_nothing_behind,
)


def main(directory: str) -> None:
    guest = Guest(Path(directory).absolute())
    try:
        for step in STEPS:
            print(step.__name__.replace("_", " "), end=": ", flush=True)
            began = time.monotonic()
            step(guest)
            print(f"passed in {time.monotonic() - began:.0f} s", flush=True)
    finally:
        guest.control("cut")


if __name__ == "__main__":
    main(*sys.argv[1:])
