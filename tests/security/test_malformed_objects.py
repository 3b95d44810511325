"""Malformed ELF files and perf maps cost bounded memory and raise no surprise."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvtop.model.profile.frames import managed_frame
from kvtop.model.profile.stacks import OVERFLOW_FRAME, StackTable
from kvtop.symbols import perf_map
from kvtop.symbols.elf import MAX_BYTES_READ, ElfError, ElfFile, ElfSection
from kvtop.symbols.objects import ObjectSymbols
from kvtop.symbols.stripped import function_starts
from tests.security.targets import BUSY_C_PROGRAM, compile_c

ELF_HEADER_BYTES = 64
SECTION_TABLE_BYTES = 2500


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compile_c(BUSY_C_PROGRAM, tmp_path_factory.mktemp("elf") / "busy", "-s")


@pytest.mark.live
@settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.dictionaries(
        st.integers(-SECTION_TABLE_BYTES, ELF_HEADER_BYTES), st.integers(0, 255), max_size=40
    )
)
def test_damaged_headers_raise_no_error(
    program: Path, tmp_path: Path, damage: dict[int, int]
) -> None:
    data = bytearray(program.read_bytes())
    for offset, value in damage.items():
        data[offset] = value
    (tmp_path / "damaged").write_bytes(data)

    name = ObjectSymbols().name(os.getpid(), str(tmp_path / "damaged"), 0x1150)

    assert name is None or isinstance(name, str)


@pytest.mark.live
def test_sparse_sections_are_read_only_up_to_a_total(program: Path, tmp_path: Path) -> None:
    size = MAX_BYTES_READ // 2 + 1
    sparse = tmp_path / "sparse"
    sparse.write_bytes(program.read_bytes())
    os.truncate(sparse, size)
    section = ElfSection(".rela.dyn", type=4, address=0, offset=0, size=size)

    with closing(ElfFile(sparse)) as elf:
        elf.read(section)
        with pytest.raises(ElfError, match="too large"):
            elf.read(section)


@pytest.mark.live
def test_only_a_bounded_number_of_variable_names_is_decoded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvtop.symbols.elf.MAX_DECODED_NAMES", 2)
    library = compile_c("int Py_a, Py_b, Py_c;", tmp_path / "library", "-shared")

    with closing(ElfFile(library)) as elf:
        assert len(list(elf.variables(b"Py"))) == 2


@pytest.mark.live
def test_a_symbol_is_not_taken_for_a_python_attribute(tmp_path: Path) -> None:
    source = 'void *f(void) { return 0; } void __class__(void) __attribute__((ifunc("f")));'
    library = compile_c(source, tmp_path / "library", "-shared")

    with closing(ElfFile(library)) as elf:
        assert function_starts(elf) is not None


@pytest.mark.live
def test_perf_map_keeps_a_bounded_number_of_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(perf_map, "MAX_FUNCTIONS", 100)
    path = Path(f"/tmp/perf-{os.getpid()}.map")
    path.write_text("".join(f"{number:x} 1 f\n" for number in range(1000)))
    names = perf_map.PerfMap(os.getpid())
    try:
        names.name(0)
    finally:
        path.unlink()

    assert len(names) == 100


def test_invented_function_names_share_one_frame_beyond_the_limit() -> None:
    table = StackTable(max_frames=10)

    frame_ids = [table.intern(managed_frame(f"f{number}", "/app.py")) for number in range(100)]

    assert table.frame_count == 11
    assert table.frame(frame_ids[-1]) == OVERFLOW_FRAME
