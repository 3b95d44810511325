from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.runtimes.hotspot.jvms import JDKS, SOURCE


@pytest.fixture(scope="session")
def classes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide the class path of Scenes.java, compiled by the oldest JDK."""
    if not JDKS:
        pytest.skip("needs a JDK")
    directory = tmp_path_factory.mktemp("classes")
    subprocess.run([JDKS[min(JDKS)] / "bin/javac", "-d", directory, SOURCE], check=True)
    return directory
