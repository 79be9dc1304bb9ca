"""The command ``ciphermq``, also as ``python -m ciphermq`` where it is not on the path."""

import sys

from ciphermq._common.installed import needing
from ciphermq.errors import NotInstalled


def main() -> None:
    """Run the command line, if the packages it needs are installed."""
    try:
        with needing("the command line"):
            from ciphermq.cli.main import main as run
    except NotInstalled as error:
        sys.stderr.write(f"ciphermq: {error}\n")
        sys.exit(2)
    run()


if __name__ == "__main__":
    main()
