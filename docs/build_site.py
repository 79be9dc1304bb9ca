"""Build the documentation's website with Zensical: ``make site``.

The pages are written to be read in the repository too, so they link to files outside of ``docs/``,
which the generator doesn't see. This script copies the pages with all that they link to into one
directory, and takes the navigation from the lists in ``docs/README.md``.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
ASSETS: Final = {".css", ".png", ".svg"}
CODE_OR_LINK: Final = re.compile(
    r"^ *```.*?^ *```$|`[^`]*`|\]\((?!\w+:)(?P<path>[^)#\s]+)", re.MULTILINE | re.DOTALL
)
CODE_OR_LIST_ITEM: Final = re.compile(
    r"^```(?s:.*?)^```$|^(?P<marker>- |\d\. ).*(?:\n+ +\S.*)*", re.MULTILINE
)


class Pages:
    """The generator's input: copies of a repository's pages, in `directory`."""

    def __init__(self, root: Path, directory: Path) -> None:
        self._root = root
        self._directory = directory
        self._added: set[Path] = set()

    def add(self, source: Path) -> Path:
        """Copy a file and all that it links to, and return the copy's path."""
        if (source / "README.md").is_file():
            source /= "README.md"
        copy = self._copy_of(source)
        if source not in self._added:
            self._added.add(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            if source.suffix in ASSETS:
                shutil.copyfile(source, copy)
            else:
                copy.write_text(self._markdown(source), encoding="utf-8")
        return copy

    def _copy_of(self, source: Path) -> Path:
        if source.is_relative_to(self._root / "docs"):
            copy = self._directory / source.relative_to(self._root / "docs")
        else:
            copy = self._directory / "repository" / source.relative_to(self._root)
        return copy if copy.suffix in {".md", *ASSETS} else copy.with_name(f"{copy.name}.md")

    def _markdown(self, source: Path) -> str:
        if source.suffix == ".md":
            text = from_github(source.read_text(encoding="utf-8"))
            return CODE_OR_LINK.sub(lambda match: self._relink(source, match), text)
        title = f"---\nsearch:\n  exclude: true\n---\n\n# {source.relative_to(self._root)}\n\n"
        if source.is_dir():
            names = sorted(each.name for each in source.glob("[!._]*"))
            listing = "".join(f"- `{name}`\n" for name in names)
            return f"{title}This directory of the repository has:\n\n{listing}"
        return f"{title}````{source.suffix[1:]}\n{source.read_text(encoding='utf-8')}\n````\n"

    def _relink(self, page: Path, match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = (page.parent / match["path"]).resolve()
        if not (target.exists() and target.is_relative_to(self._root)):
            sys.exit(f"{page} links to {match['path']}, which is not in the repository.")
        return "](" + os.path.relpath(self.add(target), self._copy_of(page).parent)


def from_github(text: str) -> str:
    """Rewrite the two things that the generator would render differently from GitHub."""

    def indent(item: re.Match[str]) -> str:
        # With fewer than four spaces, a code block ends the list, and the numbers begin again.
        missing = 4 - len(item["marker"]) if item["marker"] else 0
        return item[0].replace("\n ", "\n " + " " * missing)

    def unescape(code: re.Match[str]) -> str:
        return code[0].replace(r"\|", "|")

    text = re.sub(r"^\|.*", lambda row: re.sub("`.*?`", unescape, row[0]), text, flags=re.MULTILINE)
    return CODE_OR_LIST_ITEM.sub(indent, text)


def navigation(index: str) -> list[dict[str, object]]:
    """Return a section for each heading of the index whose list items begin with links to pages."""
    sections: list[dict[str, object]] = [{"Overview": "README.md"}]
    for section in index.split("\n## ")[1:]:
        if links := re.findall(r"^- \[(.+?)\]\(([^)#]+)\)", section, re.MULTILINE):
            pages = [{title.replace("`", ""): path} for title, path in links]
            sections.append({section.partition("\n")[0]: pages})
    return sections


def build(root: Path, site: Path) -> None:
    """Replace `site` with the pages of the repository `root`. Exit if a link is broken."""
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)
        pages = Pages(root, work / "docs")
        index = pages.add(root / "docs/README.md").read_text(encoding="utf-8")
        shutil.copytree(ROOT / "docs/site", work, dirs_exist_ok=True)
        with (work / "mkdocs.yml").open("a", encoding="utf-8") as settings:
            settings.write(f"nav: {json.dumps(navigation(index))}\n")
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        if subprocess.run(command, cwd=work, check=False).returncode:
            sys.exit("The site was not built.")
        shutil.rmtree(site, ignore_errors=True)
        shutil.copytree(work / "site", site)


if __name__ == "__main__":
    build(ROOT, ROOT / "build/site")
    print("To read it: python3 -m http.server --bind 127.0.0.1 --directory build/site")
