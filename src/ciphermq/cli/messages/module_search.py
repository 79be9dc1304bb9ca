"""Finds the module that ``ciphermq run`` names, in a project that need not be installed."""

from __future__ import annotations

import ast
import sys
from pathlib import Path

from ciphermq._common.presence import is_dir, is_file


def search_for_module() -> None:
    """Let imports find the modules of the current directory, and those under its ``src/``."""
    sys.path.insert(0, str(Path.cwd()))
    _search_src()


def search_for_file(file: Path) -> str:
    """Let imports find `file` and the modules that it needs, and return its module's name.

    A file in a package gets its dotted name. If it were imported under its bare name, its relative
    imports would fail. Also, another module of the package could import the file a second time, and
    so create a second `Service`.
    """
    root = file.parent
    while is_file(root / "__init__.py") and root not in (Path.cwd(), root.parent):
        root = root.parent
    names = [*file.parent.relative_to(root).parts, file.stem]
    # A package with the name of a standard module, such as `email`, can't be imported.
    is_importable = all(map(str.isidentifier, names)) and names[0] not in sys.stdlib_module_names
    if len(names) > 1 and (not is_importable or _is_script(file, names[0])):
        root, names = file.parent, [file.stem]
    sys.path.insert(0, str(root))
    if root != file.parent:
        # A handler may import a sibling module without its package.
        sys.path.append(str(file.parent))
    _search_src()
    return ".".join(names)


def _search_src() -> None:
    # src/ goes last in the search path, so that it never hides an installed package.
    src = Path.cwd() / "src"
    if is_dir(src):
        sys.path.append(str(src))


def _is_script(file: Path, package: str) -> bool:
    """Return whether `file` imports a sibling module without the package's name, like a script."""
    try:
        tree = ast.parse(file.with_suffix(".py").read_bytes())
    except OSError, SyntaxError, ValueError:
        return False  # importing the file will fail too, and report the error
    imported: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            imported.add(node.module)
    names = {name.partition(".")[0] for name in imported} - {package, *sys.stdlib_module_names}
    return any(
        is_file(file.parent / f"{name}.py") or is_file(file.parent / name / "__init__.py")
        for name in names
    )
