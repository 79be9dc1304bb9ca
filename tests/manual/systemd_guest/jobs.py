"""A service with a long job and a job that needs too much memory. It runs in the guest."""

import subprocess
import sys
import time
from pathlib import Path

import ciphermq

service = ciphermq.Service("jobs", database="/srv/jobs/jobs.db")


@service.handler(senders=["jobs"], transaction=False, timeout=900)
def work(job: str) -> None:
    print(f"the {job} job begins in release {Path.cwd().name}")
    if job == "greedy":
        child = subprocess.run([sys.executable, "-c", "b'x' * 2**30"], check=False)
        print(f"the child has ended with {child.returncode}")
    while not Path("/srv/jobs/finish").exists():
        time.sleep(1)
    print(f"the {job} job ends")


if __name__ == "__main__":
    with service.transaction() as db:
        service.send(db, sys.argv[1], to="jobs")
