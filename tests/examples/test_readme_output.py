"""Examples print what their READMEs show."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.sql.postgres import required_binaries

pytestmark = pytest.mark.extended

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize(
    "example",
    [
        "billing",
        "pubsub",
        pytest.param("celery_beat", marks=pytest.mark.extended),
        pytest.param("django_celery", marks=pytest.mark.extended),
        pytest.param("django_service", marks=pytest.mark.extended),
        pytest.param("flask_service", marks=pytest.mark.extended),
    ],
)
def test_the_demo_prints_what_its_readme_shows(example, tmp_path):
    if example.startswith("django"):
        required_binaries()
    readme = (ROOT / "examples" / example / "README.md").read_text()
    program, shown = re.search(r"\$ python (\S+demo\.py)\n(.+?)```", readme, re.DOTALL).groups()
    words = [sys.executable, ROOT / program]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, shown), done.stderr
    if example in ("billing", "pubsub"):  # these narrate their outage
        assert done.stderr == ""
    assert list(tmp_path.iterdir()) == []
