"""Text files as people save them."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from ciphermq._common import textfile

SAYS = "grün = 1\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_a_mark_says_how_a_file_is_encoded(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(SAYS.encode(encoding))
    assert textfile.decode(path.read_bytes()) == SAYS
    with textfile.open_text(path) as file:
        assert file.read() == SAYS


@pytest.mark.parametrize(
    ("value", "said"),
    [
        ("\u201c0.0.0.0:7443\u201d", "typographic"),
        ("0.0.0.0:7443", "text needs quotes"),
        ("True", "small letters"),
        (r'"C:\Users\data"', "written twice"),
        ("", ""),
        ('"a" "b"', ""),
    ],
)
def test_common_toml_mistakes_get_a_hint(value: str, said: str) -> None:
    text = f"[server]\r\nkey = {value}\r\nother = 1\r\n"
    with pytest.raises(tomllib.TOMLDecodeError) as raised:
        tomllib.loads(text)
    slip = textfile.toml_slip(text, raised.value)
    assert said in slip
    assert bool(said) == bool(slip)


def test_a_duplicate_key_gets_a_hint() -> None:
    text = "[server]\naddress = '[::]:1'\naddress = '[::]:2'\n"
    with pytest.raises(tomllib.TOMLDecodeError) as raised:
        tomllib.loads(text)
    assert "remove" in textfile.toml_slip(text, raised.value)


def test_big_endian_utf16_is_decoded() -> None:
    assert textfile.decode(b"\xfe\xff" + SAYS.encode("utf-16-be")) == SAYS


def test_a_latin_1_file_raises_a_decode_error(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(SAYS.encode("latin-1"))
    with textfile.open_text(path) as file, pytest.raises(UnicodeDecodeError):
        file.read()


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (b"pin\r\n", "pin"),
        (b"\r\n\n  \n two words \nrest", " two words "),
        (b"\xef\xbb\xbfpin", "pin"),
        ("pin\r\n".encode("utf-16"), "pin"),
        (b"\n", ""),
        (b"", ""),
    ],
)
def test_first_line_returns_the_text_of_the_first_line(
    tmp_path: Path, content: bytes, line: str
) -> None:
    path = tmp_path / "file"
    path.write_bytes(content)
    with textfile.open_text(path) as file:
        assert textfile.first_line(file) == line
