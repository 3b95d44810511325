"""Renders 2,000 new pages a second into a cache whose size is the first argument."""

import sys
import time
from functools import lru_cache


@lru_cache(maxsize=int(sys.argv[1]))
def page(number):
    return f"<p>{number:08}</p>" * 400


for batch in range(600):
    for offset in range(200):
        page(200 * batch + offset)
    time.sleep(0.1)
