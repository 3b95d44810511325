"""Uses as much CPU as it can get. Arguments: SECONDS"""

import sys
import time
import zlib

END = time.monotonic() + float(sys.argv[1])
while time.monotonic() < END:
    zlib.compress(b"some text " * 100_000, 9)
