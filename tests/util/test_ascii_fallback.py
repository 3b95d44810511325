"""Output to a terminal whose encoding is not UTF-8."""

from __future__ import annotations

import io

from rich.cells import cell_len

from kvtop.util import ascii_fallback


def written(text: str, encoding: str) -> str:
    buffer = io.BytesIO()
    stream = io.TextIOWrapper(buffer, encoding=encoding)
    ascii_fallback.use_for(stream)
    stream.write(text)
    stream.flush()
    return buffer.getvalue().decode(encoding)


def test_latin_1_gets_lookalikes_only_for_what_it_lacks() -> None:
    assert written("╭─ ★ 3 µs ⣿ ─╮", "latin-1") == "+- * 3 µs # -+"


def test_a_wide_character_keeps_its_width() -> None:
    assert len(written("a漢b", "latin-1")) == cell_len("a漢b")


def test_utf_8_is_left_alone() -> None:
    assert written("╭─╮", "utf-8") == "╭─╮"


def test_gbk_keeps_chinese_but_not_the_frames_that_it_would_draw_twice_as_wide() -> None:
    assert written("─ 目录 │", "gbk") == "- 目录 |"
