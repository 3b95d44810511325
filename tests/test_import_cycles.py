"""import-linter orders the packages. This also rules out cycles between modules within one."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter

import pytest


def test_no_modules_import_each_other_at_run_time() -> None:
    """Imports inside functions count; those under ``TYPE_CHECKING`` do not."""
    grimp = pytest.importorskip("grimp", reason="needs import-linter")
    graph = grimp.build_graph("kvtop", exclude_type_checking_imports=True, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}

    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        pytest.fail("import cycle: " + " -> ".join(reversed(error.args[1])))
