"""A source map is read with its process's permissions, and its text does not become a name."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvtop.model.profile.frames import Frame, javascript_frame, make_frame
from kvtop.model.state.source_text import SourceText
from kvtop.symbols.mapped_scripts import MappedScripts
from tests.collectors.helpers import read_line, send_line
from tests.security.attacker import ATTACKER, Sandbox
from tests.symbols.bundles import deploy


@pytest.mark.live
@pytest.mark.parametrize(("mode", "name"), [(0o644, "priceBasket"), (0o600, "w")])
def test_a_map_that_root_has_loaded_is_shared_only_with_its_readers(
    mode: int, name: str, sandbox: Sandbox
) -> None:
    function = deploy(sandbox.directory)
    script = Path(function.file)
    script.parent.chmod(0o755)
    script.chmod(0o644)
    Path(f"{script}.map").chmod(mode)
    target = sandbox.start_python("print(1); input()")
    scripts = MappedScripts()

    scripts.load((os.getpid(), function.file))
    scripts.load((target.pid, function.file))

    assert scripts.original(os.getpid(), function).name == "priceBasket"
    assert scripts.original(target.pid, function).name == name


@pytest.mark.live
def test_the_sources_in_a_map_do_not_pass_to_the_next_user_of_a_pid(sandbox: Sandbox) -> None:
    function, scripts = deploy(sandbox.root_only), MappedScripts()
    code = f"import os; print(1); input(); os.setuid({ATTACKER}); print(2); input()"
    process = sandbox.start_python(code, user=0)
    scripts.load((process.pid, function.file))
    source = scripts.original(process.pid, function).file
    assert scripts.content(process.pid, source)

    send_line(process, b"go")
    read_line(process)

    assert scripts.content(process.pid, source) is None


@pytest.mark.live
@pytest.mark.parametrize(
    ("root", "url"),
    [
        ("", "data:text/javascript,secret"),
        ("", "DATA:,secret"),
        ("", " data:text/javascript,1/../../secret"),
        ("", " data:text ,secret"),
        ("", "da\tta:text/javascript,secret"),
        ("src", "\0d\r\nata:a b,secret"),
        ("", "data%3Atext/javascript,secret"),
        ("", "webpack://shop/data:text/javascript,1/../../secret"),
        ("src", "data:text/javascript,1/../../secret"),
        ("src", "data:script,secret"),
        ("data:text/javascript,", "secret"),
    ],
)
def test_the_text_in_a_data_url_does_not_become_a_path(root: str, url: str, tmp_path: Path) -> None:
    function, scripts = deploy(tmp_path, sources=[url], sourceRoot=root), MappedScripts()

    scripts.load((os.getpid(), function.file))

    assert scripts.original(os.getpid(), function) == function


@pytest.mark.parametrize(
    "frame",
    [
        make_frame("JS:*sign data:text/javascript,secret:7:2", "/tmp/perf-1.map"),
        javascript_frame("sign", "data:text/javascript,\nsecret", 7),
        javascript_frame("sign", "DATA:;base64,secret", 7),
    ],
)
def test_a_module_from_a_data_url_is_not_named_after_its_text(frame: Frame) -> None:
    assert frame == javascript_frame("sign", "[data URL]", 7)


def test_a_data_url_that_a_perf_map_has_cut_off_is_hidden_too() -> None:
    frame = make_frame("JS:*sign data:text/javascript,secret", "/tmp/perf-1.map")

    assert "secret" not in repr(frame)


def test_a_source_line_does_not_show_an_inline_map() -> None:
    source = SourceText("sign()//# sourceMappingURL=data:application/json;base64,c2VjcmV0")

    assert source.line(1) == "sign()//# sourceMappingURL=data:"


@pytest.mark.parametrize(
    "comment",
    [
        "/*# sourceMappingURL=data:,secret */",
        "//@ sourceMappingURL=data:,secret",
        "//#\tsourceMappingURL= DA\tTA:,secret",
        "//# sourceURL=data:,secret",
    ],
)
def test_a_source_line_hides_an_inline_map_in_any_spelling(comment: str) -> None:
    line = SourceText(f"sign(){comment}").line(1)

    assert line.startswith("sign()")
    assert "secret" not in line
