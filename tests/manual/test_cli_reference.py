"""The command line's reference prints shared options once, and loses none of them."""

from __future__ import annotations

import re

import pytest

from docs.cli_reference import command_page, commands


@pytest.mark.extended
def test_each_command_leads_to_exactly_its_own_arguments_and_options() -> None:
    parts = re.split(r"^#+ (.+)\n", command_page(), flags=re.MULTILINE)
    sections = dict(zip(parts[1::2], parts[2::2], strict=True))

    def options_of(heading: str) -> dict[str, str]:
        rows = re.finditer(r"^- `[^`]*?(--[\w-]+)[^`]*`: .*", sections[heading], re.MULTILINE)
        return {row[1]: row[0] for row in rows}

    client = options_of("Client options")
    sets = {"client": client, "admin": client | options_of("Admin options")}
    shared = client | options_of("Options that many commands have")
    assert len(commands()) > 80
    without_json = re.findall(r"\[`(.+?)`\]", sections["Options that many commands have"])
    for command in commands().values():
        rows = [] if command.name in without_json else [shared["--json"]]
        for line in sections[f"ciphermq {command.name}"].splitlines():
            names = re.findall(r"`(?:-\w, )?(--[\w-]+)", line)
            if other := re.search(r": As in \[`(.+)`\]", line):
                spellings = re.findall(r"`(.+?)`", line[: other.start()])
                starts = tuple(f"- `{each}`: " for each in spellings)
                explained = sections[f"ciphermq {other[1]}"].splitlines()
                rows += [row for row in explained if row.startswith(starts)]
            elif line.startswith("Also "):
                rows += [shared[name] for name in names]
                for kind in re.findall(r"\[(\w+) options\]", line):
                    rows += sets[kind].values()
            elif line.startswith("- `"):
                rows.append(line)
        assert sorted(rows) == sorted(each.row for each in command.parameters), command.name


def test_a_usage_line_has_the_arguments_in_order_and_the_required_options() -> None:
    lines = command_page().splitlines()
    assert "`ciphermq send TO [FILE]...`" in lines
    assert "`ciphermq outbox resend DATABASE --to NAME --since TIME`" in lines
