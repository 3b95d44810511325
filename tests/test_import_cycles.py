"""import-linter orders the packages. This also rules out cycles between modules within one."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter

import pytest


def test_no_modules_import_each_other() -> None:
    """Imports inside functions and under ``TYPE_CHECKING`` count too."""
    grimp = pytest.importorskip("grimp", reason="needs import-linter")
    graph = grimp.build_graph("kvtop", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}

    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        pytest.fail("import cycle: " + " -> ".join(reversed(error.args[1])))
