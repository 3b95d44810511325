"""Starts and stops redis-benchmark, and notes when, and the rate that it reported after 3 s."""

import json
import re
import subprocess
import sys
import time
from pathlib import Path

SECONDS_OF_REST, SECONDS_OF_LOAD = 7.3, 6
REPORTS_IN_THREE_SECONDS = 12

rounds = []
while True:
    time.sleep(SECONDS_OF_REST)
    command = f"timeout {SECONDS_OF_LOAD} redis-benchmark -p {sys.argv[1]} -t set -n 100000000"
    began = time.monotonic()
    output = subprocess.run(command.split(), capture_output=True, text=True, check=False).stdout
    rate = re.findall(r"rps=\S+ \(overall: ([\d.]+)\)", output)[REPORTS_IN_THREE_SECONDS]
    rounds.append({"began": began, "ended": time.monotonic(), "per_second": float(rate)})
    Path("clocks.json").write_text(json.dumps({"rounds": rounds}))
