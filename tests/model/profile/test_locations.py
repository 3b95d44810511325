"""The short names of source files."""

from __future__ import annotations

import pytest

from kvtop.model.profile.frames import managed_frame
from kvtop.model.profile.locations import short_path
from kvtop.model.state.source_code import SourceIndex
from kvtop.report.tables.functions import location_cell
from kvtop.widgets.samples import place, place_cell

PACKAGES = "/srv/venv/lib/python3.12/site-packages"


@pytest.mark.parametrize(
    ("file", "shown"),
    [
        (f"{PACKAGES}/gunicorn/util.py", "gunicorn/util.py"),
        (f"{PACKAGES}/gunicorn/workers/sync.py", "gunicorn/workers/sync.py"),
        (f"{PACKAGES}/django/db/models/query.py", "django/…/query.py"),
        (f"{PACKAGES}/django/db/models/__init__.py", "django/…/models/__init__.py"),
        (f"{PACKAGES}/six.py", "six.py"),
        ("/usr/lib/python3/dist-packages/flask/app.py", "flask/app.py"),
        ("/usr/lib/python3.11/json/decoder.py", "json/decoder.py"),
        ("/usr/lib/python3.11/threading.py", "threading.py"),
        ("/srv/node_modules/a/node_modules/express/lib/utils.js", "express/lib/utils.js"),
        ("/srv/node_modules/@babel/core/lib/config/full.js", "@babel/core/…/full.js"),
        ("node:internal/streams/readable", "node:internal/streams/readable"),
        ("/var/lib/gems/3.1.0/gems/puma-5.6.5/lib/puma/server.rb", "puma/server.rb"),
        ("/usr/lib/ruby/3.1.0/json/common.rb", "json/common.rb"),
        ("/srv/vendor/twig/twig/src/Template.php", "twig/…/Template.php"),
        ("/root/go/pkg/mod/github.com/gin-gonic/gin@v1.9.1/context.go", "gin/context.go"),
        ("github.com/go-chi/chi/v5@v5.0.8/mux.go", "chi/mux.go"),
        ("/usr/share/gocode/src/github.com/gomodule/redigo/redis/conn.go", "redis/conn.go"),
        ("/usr/local/go/src/net/http/server.go", "http/server.go"),
        ("net/http/server.go", "http/server.go"),
        ("java/util/HashMap.java", "java/util/HashMap.java"),
        ("org/apache/catalina/startup/Bootstrap.java", "catalina/startup/Bootstrap.java"),
        ("/usr/share/cargo/registry/tokio-1.24.2/src/runtime/park.rs", "tokio/…/park.rs"),
        ("/rustc/abc/library/core/src/ptr/mod.rs", "core/…/mod.rs"),
        ("/usr/include/fmt/format.h", "fmt/format.h"),
        ("/usr/include/c++/12/bits/stl_tree.h", "std/stl_tree.h"),
    ],
)
def test_a_library_has_its_package(file: str, shown: str) -> None:
    assert short_path(file) == shown


@pytest.mark.parametrize(
    "file",
    [
        "/srv/shop/views/orders.py",
        "/srv/shop/lib/cart.js",
        "/srv/shop/app/models/query.rb",
        "/home/ann/go/src/shop/cart/cart.go",
        "com/example/shop/Cart.java",
        "/src/shop/include/util.h",
    ],
)
def test_a_file_of_the_application_has_only_its_name(file: str) -> None:
    assert short_path(file) == file.rpartition("/")[2]


def test_panes_and_printed_tables_show_the_same_location() -> None:
    frame = managed_frame("Flask.wsgi_app", f"{PACKAGES}/flask/app.py", 12)

    assert place(SourceIndex(), frame) == location_cell(frame.file, frame.line) == "flask/app.py:12"


@pytest.mark.parametrize(
    ("width", "shown"),
    [(27, "gunicorn/workers/sync.py:30"), (26, "gunicorn/…/sync.py:30"), (20, "sync.py:30")],
)
def test_a_narrow_column_keeps_the_file_and_line(width: int, shown: str) -> None:
    draw = place_cell("gunicorn/workers/sync.py:30").draw
    assert draw is not None

    ((text, _),) = draw(width)

    assert text.rstrip() == shown


def test_a_deep_file_of_the_package_that_was_launched_has_only_its_name() -> None:
    assert short_path(f"{PACKAGES}/kvtop/workload/raft/core.py", is_launched=True) == "core.py"
