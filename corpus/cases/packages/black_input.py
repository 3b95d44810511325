"""Write a module in which one docstring has a line of many tabs."""

import sys
from pathlib import Path

usual = "".join(f"def add{i}(a,b):\n    return {{'sum':a+b,'n':{i}}}\n" for i in range(150))
tabs = "\t" * int(sys.argv[1])
Path("module.py").write_text(
    f'{usual}def odd():\n    """First line.\n{tabs}\n    Last line.\n    """\n'
)
