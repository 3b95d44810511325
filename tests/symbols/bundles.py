"""Builds JavaScript with source maps."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

needs_esbuild = pytest.mark.skipif(
    not (shutil.which("esbuild") and shutil.which("node")), reason="needs esbuild and Node.js"
)

SCRIPT = "function w(){}\n"
SOURCE = "// The shop.\nfunction priceBasket(): void {}\n"
MAP = {
    "version": 3,
    "sources": ["../src/shop.ts"],
    "sourcesContent": [SOURCE],
    "names": ["priceBasket"],
    "mappings": "AACA,SAASA,GAAoB",
}
"""It has segments at ``function``, ``w`` and ``{``."""
COLUMN_OF_PARAMETERS = 11


def bundle(directory: Path, sources: dict[str, str], *options: str) -> Path:
    """Write some files, and minify the first together with its imports."""
    for name, text in sources.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    output = directory / "dist/bundle.js"
    command = ["esbuild", next(iter(sources)), "--bundle", "--minify", "--platform=node"]
    options = options or ("--sourcemap",)
    subprocess.run([*command, f"--outfile={output}", *options], cwd=directory, check=True)
    return output
