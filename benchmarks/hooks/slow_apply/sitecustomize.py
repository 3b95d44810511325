"""Plants a regression for ``benchmarks.diff_alarms``: an empty loop in ``apply_batch``.

Python imports this module at startup because its directory is on PYTHONPATH. The loop is inserted
into the source text during the import, so that its time is the function's own self time.
KVTOP_PLANTED_LOOPS is the number of iterations.
"""

import os
import re
import sys
from importlib.machinery import PathFinder, SourceFileLoader

MODULE = "kvtop.workload.node.state_machine"
START_OF_BODY = re.compile(r'def apply_batch\(.*?:\n( +""".*?"""\n)?', re.DOTALL)


class PatchingLoader(SourceFileLoader):
    def path_stats(self, path):
        raise OSError("do not use cached bytecode")

    def set_data(self, path, data, **options):
        """Do not cache the patched bytecode."""

    def get_data(self, path):
        loop = f"        for _ in range({int(os.environ['KVTOP_PLANTED_LOOPS'])}): pass\n"
        original = super().get_data(path).decode()
        source, count = START_OF_BODY.subn(lambda match: match[0] + loop, original)
        assert count == 1, "apply_batch was not found"
        return source.encode()


class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != MODULE:
            return None
        spec = PathFinder.find_spec(name, path)
        spec.loader = PatchingLoader(name, spec.origin)
        return spec


sys.meta_path.insert(0, Finder)
