"""Backs up documents: a tool packs them, then they are listed."""

import subprocess
from pathlib import Path

import clocks

Path("documents").write_bytes(b"".join(f"{n} {n * n}\n".encode() for n in range(700_000)))


def pack(name):
    subprocess.run(["gzip", "-9", "--keep", "--force", name], check=True)


listed = []
while clocks.running():
    with clocks.part("pack"):
        pack("documents")
    listed = sorted(line[::-1] for line in Path("documents").read_text().splitlines()[:20_000])
clocks.report()
