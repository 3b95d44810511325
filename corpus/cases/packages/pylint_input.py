"""Write a module with a table in one very long line."""

import sys
from pathlib import Path

table = [[f"key{i}", i] for i in range(int(sys.argv[1]))]
usual = "".join(
    f'\n\ndef add{i}(left, right):\n    """Add."""\n    return left + right + {i}\n'
    for i in range(100)
)
Path("tables.py").write_text(f'"""Tables."""\nTABLE = {table}\n{usual}')
