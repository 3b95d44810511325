"""A frame knows its language, and the language knows whose code the frame is."""

from __future__ import annotations

import json

import pytest

from kvtop.fleet.clickhouse.batch import frame_text, parse_frame
from kvtop.formats.folded import read_folded, write_folded
from kvtop.formats.recording.samples import SampleDecoder, SampleEncoder
from kvtop.model.events import StackSample
from kvtop.model.profile.code_origin import CodeOrigin, code_origin, is_package_code
from kvtop.model.profile.frames import (
    Frame,
    FrameKind,
    frame_from_source,
    javascript_frame,
    make_frame,
    managed_frame,
)
from kvtop.model.profile.packages import installed_package
from kvtop.model.profile.stacks import StackTable

GEMS = "/var/lib/gems/3.1.0/gems"
USLEEP = managed_frame("usleep", "", language="php")


@pytest.mark.parametrize(
    ("frame", "language"),
    [
        (managed_frame("main", "/usr/bin/black"), "python"),
        (managed_frame("main", "java/tool.py"), "python"),
        (make_frame("shop.cart.total", "cart.cpython-311-x86_64-linux-gnu.so"), "python"),
        (managed_frame("Shop.sell", "Shop.java"), "java"),
        (managed_frame("Unsafe.park", "java/java.base@17/Native Method"), "java"),
        (make_frame("Lorg/acme/Parser;::next", ""), "java"),
        (make_frame("JS:*lint /usr/bin/eslint:3:1", ""), "javascript"),
        (Frame("lint", "eslint", FrameKind.NATIVE, "/usr/bin/eslint", 3), "javascript"),
        (make_frame("main.(*Shop).sell", "shop"), "go"),
        (frame_from_source("/src/shop/main.go", 3, "main.sell"), "go"),
        (frame_from_source("/srv/index.php", 3, "sell"), "php"),
        (frame_from_source("/srv/shop.rb", 3, "Shop#sell"), "ruby"),
        (make_frame("parse.part.0", "shop"), ""),
        (make_frame("blur._omp_fn.0", "shop"), ""),
        (make_frame("std::vector<int>::size", "node"), ""),
        (Frame("sell", "shop", FrameKind.NATIVE, language="no such language"), ""),
    ],
)
def test_a_language_that_is_not_stated_is_inferred(frame: Frame, language: str) -> None:
    assert frame.language == language


def test_a_function_is_the_same_whether_its_language_is_stated_or_inferred() -> None:
    assert managed_frame("a", "/a.rb", 1, "ruby") == managed_frame("a", "/a.rb", 1)


@pytest.mark.parametrize(
    ("language", "name", "file", "origin", "package"),
    [
        ("java", "Shop.sell", "com/acme/Shop.java", CodeOrigin.APPLICATION, ""),
        ("java", "Shop.main", "Shop.java", CodeOrigin.ENTRY_POINT, ""),
        ("java", "a_jsp._jspService", "org/apache/jsp/a_jsp.java", CodeOrigin.APPLICATION, ""),
        ("java", "HashMap.get", "java/util/HashMap.java", CodeOrigin.LIBRARY, ""),
        ("java", "Servlet.service", "jakarta/servlet/Servlet.java", CodeOrigin.LIBRARY, ""),
        ("java", "Valve.invoke", "org/apache/catalina/Valve.java", CodeOrigin.LIBRARY, "catalina"),
        ("java", "Unsafe.park", "", CodeOrigin.LIBRARY, ""),
        ("java", "Shop$$Lambda$1.run", "", CodeOrigin.RUNTIME, ""),
        ("php", "Cart::total", "/srv/src/Cart.php", CodeOrigin.APPLICATION, ""),
        ("php", "<main>", "/srv/index.php", CodeOrigin.ENTRY_POINT, ""),
        ("php", "Lexer::lex", "/srv/vendor/twig/twig/Lexer.php", CodeOrigin.LIBRARY, "twig/twig"),
        ("php", "PDOStatement::execute", "", CodeOrigin.LIBRARY, ""),
        ("php", "[truncated]", "", CodeOrigin.RUNTIME, ""),
        ("ruby", "Cart#total", "/srv/lib/cart.rb", CodeOrigin.APPLICATION, ""),
        ("ruby", "block in <main>", "/srv/shop.rb", CodeOrigin.ENTRY_POINT, ""),
        ("ruby", "call", f"{GEMS}/rack-test-2.1.0/lib/a.rb", CodeOrigin.LIBRARY, "rack-test"),
        ("ruby", "Set#add", "/usr/lib/ruby/3.1.0/set.rb", CodeOrigin.LIBRARY, ""),
        ("ruby", "Kernel#tap", "<internal:kernel>", CodeOrigin.LIBRARY, ""),
        ("ruby", "Array#each", "", CodeOrigin.LIBRARY, ""),
        ("ruby", "Sinatra::Base.static?", "(eval)", CodeOrigin.LIBRARY, ""),
    ],
)
def test_whose_code_a_function_is(
    language: str, name: str, file: str, origin: CodeOrigin, package: str
) -> None:
    frame = managed_frame(name, file, 1, language)
    assert (code_origin(frame), installed_package(frame)) == (origin, package)
    assert is_package_code(frame) is bool(package)


def test_gos_standard_library_is_a_library_also_with_a_source_file() -> None:
    frame = frame_from_source("/usr/local/go/src/sort/sort.go", 3, "sort.Sort")
    assert code_origin(frame) is CodeOrigin.LIBRARY


@pytest.mark.parametrize("library", ["libc.so.6", "libc-2.31.so", "libpthread-2.28.so"])
def test_the_c_library_is_system_code_also_under_its_old_names(library: str) -> None:
    assert code_origin(make_frame("epoll_wait", f"/usr/lib/{library}")) is CodeOrigin.SYSTEM


def test_a_program_that_is_named_after_a_runtime_is_an_application() -> None:
    assert code_origin(make_frame("main.collect", "node_exporter")) is CodeOrigin.APPLICATION


@pytest.mark.parametrize("frame", [USLEEP, javascript_frame("f", "/a.php", 1)])
def test_a_language_that_cannot_be_inferred_survives_a_recording(frame: Frame) -> None:
    written, read = StackTable(), StackTable()
    sample = StackSample(
        1.0, 1, 1, "php", "cpu-clock", 1, written.stack_id([written.intern(frame)])
    )
    *definitions, batch = json.loads(
        json.dumps(SampleEncoder(written).lines("SampleBatch", [sample]))
    )
    decoder = SampleDecoder(read)
    assert all(map(decoder.define, definitions))
    [decoded] = decoder.batch(batch).samples
    assert list(map(read.frame, read.frames(decoded.stack))) == [frame]


def test_a_language_that_cannot_be_inferred_survives_clickhouse() -> None:
    assert parse_frame(frame_text(USLEEP)) == USLEEP


@pytest.mark.parametrize("line", [0, 7])
@pytest.mark.parametrize("file", ["com/acme/Shop.java", "/srv/shop.php", "/srv/shop.rb"])
def test_folded_stacks_keep_the_language_of_a_source_file(file: str, line: int) -> None:
    table = StackTable()
    counts = {table.stack_id([table.intern(managed_frame("sell", file, line))]): 1}
    assert read_folded(write_folded(counts, table).splitlines(), table) == counts
