"""Shortening of statements and routes: what identifies a request is dropped last."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.profile.request_labels import shorten_request

BY_ID = 'SELECT "author"."id", "author"."name" FROM "author" WHERE "author"."id" = ? LIMIT ?'
JOINED = (
    "SELECT b.id FROM public.book b LEFT OUTER JOIN author a ON (a.id = b.author_id)"
    " WHERE b.year > ? ORDER BY b.title"
)

WITH_UPDATE = (
    "WITH sold AS (SELECT id, count FROM orders WHERE day = ?) "
    "UPDATE stock SET count = count - ? WHERE id IN (SELECT id FROM sold)"
)


@pytest.mark.parametrize(
    ("label", "width", "short"),
    [
        (BY_ID, 100, BY_ID),
        (BY_ID, 45, "SELECT … FROM author WHERE id = ? LIMIT ?"),
        (BY_ID, 36, "SELECT … FROM author WHERE id = ? …"),
        (BY_ID, 28, "SELECT … FROM author …"),
        (BY_ID, 16, "SELECT author"),
        (JOINED, 62, "SELECT … FROM public.book b JOIN author a WHERE year > ? …"),
        (JOINED, 28, "SELECT book, author"),
        ("SELECT x FROM one a, two b WHERE a.id = b.id", 18, "SELECT one, two"),
        ("SELECT COUNT(*) FROM (SELECT DISTINCT id FROM issues) sub", 16, "SELECT issues"),
        ("SELECT a FROM t WHERE EXTRACT(? FROM born) = ?", 12, "SELECT t"),
        ("DELETE FROM t WHERE trim(both ? FROM token) = ?", 14, "DELETE t"),
        ("SELECT ? FROM ONLY public.accounts x WHERE id = ?", 18, "SELECT accounts"),
        ("UPDATE LOW_PRIORITY accounts SET balance = ?", 18, "UPDATE accounts"),
        (
            "UPDATE tellers SET balance = balance + ? WHERE id = ?",
            34,
            "UPDATE tellers SET … WHERE id = ?",
        ),
        ("INSERT INTO history (tid, bid, aid) VALUES (?)", 24, "INSERT INTO history …"),
        (WITH_UPDATE, 40, "WITH … orders … UPDATE stock, sold"),
        (WITH_UPDATE, 30, "WITH … UPDATE stock, sold"),
        (WITH_UPDATE, 20, "UPDATE stock, sold"),
        ("prepare DELETE FROM sessions WHERE expires < ?", 24, "prepare DELETE sessions"),
    ],
)
def test_a_statement_keeps_its_verb_and_tables(label: str, width: int, short: str) -> None:
    assert shorten_request(label, width) == short


@pytest.mark.parametrize(
    ("start", "width", "short"),
    [
        ("SQL_CALC_FOUND_ROWS id", 48, "SELECT SQL_CALC_FOUND_ROWS … FROM posts …"),
        ("SQL_CALC_FOUND_ROWS id", 36, "SELECT SQL_CALC_FOUND_ROWS posts"),
        ("DISTINCT id, title", 24, "SELECT DISTINCT posts"),
        ("COUNT(*) AS number", 34, "SELECT COUNT(*) FROM posts …"),
        ("SUM(COALESCE(views, likes))", 34, "SELECT SUM(…) FROM posts …"),
        ("author, MAX(views)", 34, "SELECT MAX(…), … FROM posts …"),
        ("id, (SELECT COUNT(*))", 28, "SELECT … FROM posts …"),
        ("sql_text , id", 28, "SELECT … FROM posts …"),
    ],
)
def test_modifiers_and_aggregates_outlast_conditions(start: str, width: int, short: str) -> None:
    assert shorten_request(f"SELECT {start} FROM posts WHERE publication = ?", width) == short


@pytest.mark.parametrize(
    ("label", "width", "short"),
    [
        ("GET /api/v2/projects/{id}/members", 28, "GET /api/v2/…/members"),
        ("GET /api/v2/projects/{id}/members/{id}", 20, "GET /…/members/{id}"),
        ("GET /api/v2/projects/{id}/…/raw/", 28, "GET /api/v2/projects/…/raw/"),
        ("POST /etcdserverpb.Maintenance/Status", 20, "POST /…/Status"),
        ("GET /mediawiki/index.php?action=&title=", 31, "GET /…/index.php?action=&title="),
    ],
)
def test_a_route_keeps_its_method_and_last_word(label: str, width: int, short: str) -> None:
    assert shorten_request(label, width) == short


PARTS = st.sampled_from(
    ["GET /", "SELECT ", "UPDATE ", " FROM ", " JOIN ", " ON ", " WHERE ", "ab", *'/?(),." …']
)


@given(st.lists(PARTS).map("".join), st.integers(0, 40))
def test_a_label_always_fits_its_width(label: str, width: int) -> None:
    assert len(shorten_request(label, width)) <= width
