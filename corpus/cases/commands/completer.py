"""An editor's helper. It parses a fixed set of files once, and parso's cache keeps their trees."""

import itertools
import sysconfig
import time
from pathlib import Path

import parso

grammar = parso.load_grammar()
files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))[:110]


def outline(path):
    return [
        each.name.value
        for each in grammar.parse(path=path, cache=True, cache_path=Path("trees")).iter_funcdefs()
    ]


for path in itertools.islice(itertools.cycle(files), 1500):
    outline(path)
    time.sleep(0.08)
