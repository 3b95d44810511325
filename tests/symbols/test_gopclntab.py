"""Go's function table: hand-built tables in every layout, and Debian's real etcd."""

from __future__ import annotations

import os
import shutil
import struct
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import make_frame
from kvtop.symbols.elf import ElfError, ElfFile
from kvtop.symbols.gopclntab import dependency_module, go_table
from kvtop.symbols.objects import ObjectSymbols

TEXT_OFFSET, TABLE_OFFSET, RELA_OFFSET = 0x1000, 0x2000, 0x3000
FUNCTIONS = [(0x10, "runtime.text"), (0x80, "main.(*Raft).Step"), (0x200, "main.work.func1")]
END = 0x300
LAYOUTS = ["1.2", "1.16", "1.18", "1.20", "1.20 pie", "1.26", "1.26 pie"]


def names_blob() -> tuple[bytes, list[int]]:
    blob, name_offsets = b"\0", []
    for _, name in FUNCTIONS:
        name_offsets.append(len(blob))
        blob += name.encode() + b"\0"
    return blob, name_offsets


def pclntab(layout: str, base: int) -> bytes:
    """Build a function table as this version of Go writes it, for code linked at ``base``."""
    blob, name_offsets = names_blob()
    count = len(FUNCTIONS)
    if layout == "1.2":
        # Offsets are relative to the start of the table. The header is 8 bytes and a count.
        functab_size = 16 * count + 8
        names_offset = 16 + functab_size
        records_offset = names_offset + len(blob)
        functab, records = b"", b""
        for (offset, _), name_offset in zip(FUNCTIONS, name_offsets, strict=True):
            functab += struct.pack("<QQ", base + offset, records_offset + len(records))
            records += struct.pack("<Qi", base + offset, names_offset + name_offset)
        functab += struct.pack("<Q", base + END)
        return struct.pack("<IHBBQ", 0xFFFFFFFB, 0, 1, 8, count) + functab + blob + records
    relative = layout != "1.16"
    head = 8 + 8 * (8 if relative else 7)
    functab_offset = head + len(blob)
    word = "<I" if relative else "<Q"
    start = 0 if relative else base
    entry_size = 8 if relative else 16
    records_offset = entry_size * count + entry_size // 2
    functab, records = b"", b""
    for (offset, _), name_offset in zip(FUNCTIONS, name_offsets, strict=True):
        functab += struct.pack(word, start + offset)
        functab += struct.pack(word, records_offset + len(records))
        records += struct.pack(word, start + offset) + struct.pack("<i", name_offset)
    functab += struct.pack(word, start + END)
    magic = {"1.16": 0xFFFFFFFA, "1.18": 0xFFFFFFF0}.get(layout, 0xFFFFFFF1)
    text_start = [] if not relative else [0 if layout not in ("1.18", "1.20") else base]
    words = [count, 0, *text_start, head, 0, 0, 0, functab_offset]
    data = struct.pack("<IHBB", magic, 0, 1, 8) + struct.pack(f"<{len(words)}Q", *words)
    return data + blob + functab + records + bytes(64)


def elf(table: bytes, base: int, layout: str) -> bytes:
    """Build an ELF file with the table, and with code that is linked at ``base``."""
    names = b"\0.text\0.gopclntab\0.rela.dyn\0.shstrtab\0.go.module\0"
    table_address = base + TABLE_OFFSET - TEXT_OFFSET
    relocated_address, module = table_address + 8 + 16, b""
    if "1.26" in layout:
        # Only the runtime's moduledata has the address of the code.
        relocated_address = table_address + len(table) + 22 * 8
        module = bytes(22 * 8) + struct.pack("<Q", 0 if "pie" in layout else base) + bytes(64)
    rela = struct.pack("<QQq", relocated_address, 8, base)
    sections = [
        (0, 0, 0, 0, 0),
        (1, 1, base, TEXT_OFFSET, 0x400),
        (7, 1, base + TABLE_OFFSET - TEXT_OFFSET, TABLE_OFFSET, len(table)),
        (18, 4, 0, RELA_OFFSET, len(rela)),
        (28, 3, 0, RELA_OFFSET + len(rela), len(names)),
        (38, 1, table_address + len(table), TABLE_OFFSET + len(table), len(module)),
    ]
    headers = b"".join(
        struct.pack("<IIQQQQIIQQ", name, kind, 0, address, offset_in_file, size, 0, 0, 8, 0)
        for name, kind, address, offset_in_file, size in sections
    )
    headers_offset = RELA_OFFSET + len(rela) + len(names)
    segment = struct.pack("<IIQQQQQQ", 1, 5, TEXT_OFFSET, base, base, 0x400, 0x400, 0x1000)
    ident = b"\x7fELF\x02\x01\x01" + bytes(9)
    head = struct.pack(
        "<16sHHIQQQIHHHHHH",
        *(ident, 2, 62, 1, 0, 64, headers_offset, 0, 64, 56, 1, 64, len(sections), 4),
    )
    data = (head + segment).ljust(TABLE_OFFSET, b"\xcc") + table + module
    return data.ljust(RELA_OFFSET, b"\0") + rela + names + headers


@pytest.mark.live
@pytest.mark.parametrize("layout", LAYOUTS)
def test_functions_are_found_in_every_layout(tmp_path: Path, layout: str) -> None:
    base = 0x401000
    path = tmp_path / "program"
    path.write_bytes(elf(pclntab(layout, base), base, layout))
    symbols = ObjectSymbols()

    def name(offset: int) -> str | None:
        return symbols.name(os.getpid(), str(path), TEXT_OFFSET + offset)

    assert name(0x0F) is None
    assert name(0x10) == name(0x7F) == "runtime.text"
    assert name(0x80) == name(0x1FF) == "main.(*Raft).Step"
    assert name(0x200) == name(END - 1) == "main.work.func1"
    assert name(END) is None
    assert name(0x100000) is None
    # perf prints virtual addresses before version 5.13, and again since 6.4.
    symbols.set_perf_version("6.8.12")
    assert symbols.name(os.getpid(), str(path), base + 0x90) == "main.(*Raft).Step"


@given(st.binary(max_size=60), st.integers(0, 0x180), st.sampled_from(LAYOUTS))
def test_a_damaged_table_never_raises(
    tmp_path_factory: pytest.TempPathFactory, damage: bytes, position: int, layout: str
) -> None:
    table = bytearray(pclntab(layout, 0x401000))
    table[position : position + len(damage)] = damage
    path = tmp_path_factory.getbasetemp() / "damaged"
    path.write_bytes(elf(bytes(table), 0x401000, layout))
    file = ElfFile(path)
    parsed = go_table(file)
    if layout == "1.2" and not damage:
        # Truncate the open file, as happens while it is being replaced.
        path.write_bytes(path.read_bytes()[: TABLE_OFFSET + 20])
        assert go_table(file) is None
    if parsed is not None:
        for offset in (0, 0x10, 0x85, END - 1, 1 << 40):
            parsed.name(0x401000 + offset)
            parsed.locations(0x401000 + offset)
            parsed.frame_size(0x401000 + offset)
    file.close()


@given(st.binary(max_size=300))
def test_arbitrary_bytes_raise_elf_error_or_have_no_table(
    tmp_path_factory: pytest.TempPathFactory, content: bytes
) -> None:
    path = tmp_path_factory.getbasetemp() / "content"
    path.write_bytes(content)
    with pytest.raises(ElfError):
        ElfFile(path)
    path.write_bytes(b"\x7fELF\x02\x01" + content)
    try:
        file = ElfFile(path)
    except ElfError:
        return
    assert go_table(file) is None
    file.close()


@pytest.mark.live
@pytest.mark.parametrize(
    ("symbol", "origin"),
    [("gopkg.in/yaml%2ev3.F", CodeOrigin.LIBRARY), ("acme.org/a.F", CodeOrigin.APPLICATION)],
)
def test_only_functions_of_dependencies_are_library_code(
    tmp_path: Path, symbol: str, origin: CodeOrigin
) -> None:
    build_info = b"mod\tacme.org/shop\t(devel)\t\ndep\tgopkg.in/yaml.v3\tv3.0.1\t\n"
    old_names, new_names = b".gopclntab\0.rela.dyn", b".go.buildinfo\0      "
    path = tmp_path / "shop"
    path.write_bytes(elf(build_info, 0x401000, "1.20").replace(old_names, new_names))

    module = dependency_module(os.getpid(), str(path), symbol)

    assert code_origin(make_frame(symbol, module or "shop")) is origin


@pytest.mark.live
@pytest.mark.parametrize("name", ["pipe", "missing", ".", "//anon"])
def test_an_object_that_is_not_a_regular_file_has_no_symbols(tmp_path: Path, name: str) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert ObjectSymbols().name(os.getpid(), str(tmp_path / name), 0x1000) is None


@pytest.mark.live
@pytest.mark.skipif(not Path("/usr/bin/etcd").exists(), reason="needs Debian's etcd-server")
def test_debians_stripped_etcd_is_symbolized() -> None:
    path = shutil.which("etcd")
    assert path is not None
    file = ElfFile(Path(path))
    table = go_table(file)
    assert table is not None and table.count > 10_000
    assert file.section(".symtab") is None
    names = {table.name(table.base + offset) for offset in range(0, 0x800000, 0x400)}
    assert any(name and name.startswith("runtime.") for name in names)
    assert any(name and "go.etcd.io/etcd" in name for name in names)
    file.close()
