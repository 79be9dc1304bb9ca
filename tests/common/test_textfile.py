"""Text files as people save them."""

from __future__ import annotations

from pathlib import Path

import pytest
import tomli
from hypothesis import given
from hypothesis import strategies as st

from ciphermq._common import textfile
from ciphermq._common.toml_writing import toml_key, toml_value

SAYS = "grün = 1\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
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
    with pytest.raises(tomli.TOMLDecodeError) as raised:
        tomli.loads(text)
    slip = textfile.toml_slip(text, raised.value)
    assert said in slip
    assert bool(said) == bool(slip)


def test_a_duplicate_key_gets_a_hint() -> None:
    text = "[server]\naddress = '[::]:1'\naddress = '[::]:2'\n"
    with pytest.raises(tomli.TOMLDecodeError) as raised:
        tomli.loads(text)
    assert "remove" in textfile.toml_slip(text, raised.value)


def test_big_endian_utf16_is_decoded() -> None:
    assert textfile.decode(b"\xfe\xff" + SAYS.encode("utf-16-be")) == SAYS


def test_a_secret_in_latin_1_raises_a_decode_error(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(SAYS.encode("latin-1"))
    with textfile.open_text(path) as file, pytest.raises(UnicodeDecodeError):
        file.read()


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
@pytest.mark.parametrize("before", [b"", b"a = 1\n"])
def test_another_encoding_is_refused_with_its_line(encoding: str, before: bytes) -> None:
    text = SAYS if encoding == "cp1252" else "b = 2\n"
    with pytest.raises(UnicodeDecodeError) as raised:
        textfile.decode(before + text.encode(encoding))
    assert f"line {2 if before else 1} is not UTF-8" in textfile.why_none(raised.value)


@pytest.mark.parametrize("part", ["a", r'"\""'])
@pytest.mark.parametrize("depth", [200, 20_000])
def test_a_deep_key_is_refused(part: str, depth: int) -> None:
    with pytest.raises(ValueError, match="nested"):
        textfile.parse_toml(".".join([part] * depth) + " = 1")


@given(
    st.text(),
    st.recursive(
        st.text() | st.booleans() | st.integers() | st.floats(allow_nan=False),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
        max_leaves=4,
    ),
)
def test_a_written_key_and_value_are_read_again(key: str, value: object) -> None:
    assert textfile.parse_toml(f"{toml_key(key)} = {toml_value(value)}") == {key: value}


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
