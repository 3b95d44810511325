from __future__ import annotations

import pytest

from kvtop.model.profile.categories import SHADES, shade_of
from kvtop.model.profile.frames import make_frame, managed_frame
from kvtop.model.profile.labels import shorten
from kvtop.model.profile.modules import display_name

PACKAGES = "/venv/lib/python3.13/site-packages"


def test_the_functions_of_a_library_share_a_shade_wherever_it_is_installed():
    here = managed_frame("wsgi_app", f"{PACKAGES}/flask/app.py")
    there = managed_frame("dumps", "/usr/lib/python3/dist-packages/flask/json/provider.py")

    assert shade_of(here) == shade_of(there)


def test_the_functions_of_a_shared_library_share_a_shade_in_all_versions():
    assert shade_of(make_frame("deflate", "libz.so.1")) == shade_of(
        make_frame("crc32", "libz.so.1.3")
    )


def test_libraries_have_different_shades():
    files = [f"{PACKAGES}/{name}/a.py" for name in ("flask", "gunicorn", "jinja2")]
    files.append("/usr/lib/python3.13/json/encoder.py")

    assert len({shade_of(managed_frame("run", file)) for file in files}) == len(files)


@pytest.mark.parametrize(
    ("file", "name"),
    [
        (f"{PACKAGES}/flask/app.py", "flask.app"),
        (f"{PACKAGES}/flask/__init__.py", "flask"),
        ("/usr/lib/python3.13/json/encoder.py", "json.encoder"),
        ("<frozen os>", "os"),
        ("/srv/shop/report.py", "report.py"),
    ],
)
def test_the_top_level_of_a_module_is_named_after_it(file, name):
    assert display_name(managed_frame("<module>", file)) == name


def test_a_script_is_not_shortened_to_its_suffix():
    assert shorten("inventory.py", 8) == "invento…"


def test_libc_has_the_shade_of_the_legend() -> None:
    assert shade_of(make_frame("read", "libc.so.6")) == SHADES // 2
