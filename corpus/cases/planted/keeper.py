"""Starts a service and restarts it whenever it exits."""

import subprocess
import sys

import clocks

SERVICE = "import sys, time; time.sleep(float(sys.argv[1]))"
seconds = clocks.END - clocks.START
while clocks.running():
    with clocks.part("service"):
        subprocess.run([sys.executable, "-c", SERVICE, str(seconds)], check=True)
clocks.report()
