"""Tests of the loader of Lua files."""

import pytest

from azimuth.cluster.lua_files import load_lua


@pytest.fixture
def load(tmp_path):
    def load(text, **values):
        (tmp_path / "script.lua").write_bytes(text)
        return load_lua(str(tmp_path / "user.py"), "script.lua", **values)

    return load


@pytest.mark.parametrize("newline", [b"\n", b"\r\n"])
def test_comments_and_line_breaks_are_removed_but_strings_stay_whole(load, newline):
    lines = [
        b"-- it's a comment",
        b"local a = 'x  -- y' -- another",
        b"return a .. 'one \\z",
        b"    two'",
        b"",
    ]
    assert load(newline.join(lines)) == b"local a = 'x  -- y' return a .. 'one two'"


def test_included_file_is_inserted_with_its_placeholders(load, tmp_path):
    (tmp_path / "limit.lua").write_text("local limit = __BYTES_MAX__ -- a comment\n")
    code = load(
        b"include('limit.lua')\n__CHECK__()\nreturn '__NAME__s'", BYTES_MAX=7, CHECK=b"f()", NAME="key"
    )
    assert code == b"local limit = 7 f() return 'keys'"


def test_value_is_not_searched_for_placeholders(load):
    assert load(b"return '__A__', __B__", A="__B__", B=1) == b"return '__B__', 1"


def test_missing_value_is_an_error(load):
    with pytest.raises(KeyError, match="LIMIT"):
        load(b"return __LIMIT__")
