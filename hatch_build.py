"""Compiles the project's C modules for a wheel, or beside their sources for an editable
installation.

Each is optional: without a compiler or Python's headers, the installation says so and goes on, and
the Python code that a module stands for runs instead. The compiler is ``CC``, or else ``cc``: the
one that has built Python, as `sysconfig` names it, need not exist on this machine.

The modules belong to the AMQP proxy, which Windows refuses. So nothing is compiled there.
"""

from __future__ import annotations

import functools
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SUFFIX = ".abi3.so"
"""Of a module for Python's limited API: one build serves Python 3.14 and all later versions."""


@functools.cache
def _c23(compiler: str) -> str:
    """Return the compiler's option for C23, which GCC before 14 knows only by its draft's name."""
    probe = [*shlex.split(compiler), "-std=c23", "-E", "-x", "c", os.devnull]
    is_known = subprocess.run(probe, capture_output=True, check=False).returncode == 0
    return "-std=c23" if is_known else "-std=c2x"


def command(source: Path, target: Path) -> list[str]:
    """What compiles one module."""
    compiler = os.environ.get("CC") or "cc"
    options = [_c23(compiler), "-O2", "-Wall", "-Wextra", "-fPIC", "-shared"]
    headers = f"-I{sysconfig.get_path('include')}"
    return [*shlex.split(compiler), *options, headers, str(source), "-o", str(target)]


class CompileHook(BuildHookInterface):
    """Hatchling's hook for ``[tool.hatch.build.targets.wheel.hooks.custom]``."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile; for a wheel also name what it shall have, and for which machines it is."""
        package = Path(self.root, "src")
        self._made = tempfile.TemporaryDirectory()
        if sys.platform == "win32":
            self._add_refusing_scripts(build_data)
            return
        for source in sorted(package.rglob("*.c")):
            place = source.with_suffix(SUFFIX)
            made = place if version == "editable" else Path(self._made.name, place.name)
            if self._compile(source, made) and version != "editable":
                build_data["force_include"][str(made)] = str(place.relative_to(package))
                machine = sysconfig.get_platform().replace("-", "_").replace(".", "_")
                build_data["tag"] = f"cp314-abi3-{machine}"
                build_data["pure_python"] = False

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove what the wheel has now."""
        del version, build_data, artifact_path
        self._made.cleanup()

    def _add_refusing_scripts(self, build_data: dict[str, Any]) -> None:
        """Let the proxy's shell scripts, which Windows can't start, print the proxy's refusal."""
        for name in ("ciphermq-proxy-ctl.cmd", "amqpprox_ctl.cmd"):
            script = Path(self._made.name, name)
            script.write_text('@"%~dp0ciphermq-proxy.exe"\n')
            build_data["shared_scripts"][str(script)] = name

    def _compile(self, source: Path, place: Path) -> bool:
        """Put the module in its `place`; a process that runs keeps the one that it has loaded."""
        made = Path(self._made.name, "new")
        try:
            subprocess.run(command(source, made), check=True, capture_output=True, text=True)
        except (OSError, subprocess.CalledProcessError) as error:
            place.unlink(missing_ok=True)  # it may be of another source
            reason = getattr(error, "stderr", None) or str(error)
            self.app.display_warning(f"{source.name} was not compiled, Python stands in: {reason}")
            return False
        shutil.copyfile(made, new := place.with_suffix(".new"))
        new.replace(place)
        return True
