"""Measure the CPU time that sampling a warm target takes, for each runtime in the registry.

    python -m benchmarks.runtime_sampling [--warm-up 60] [--seconds 10] [RUNTIME ...]

Each program keeps one core busy 30 calls deep. Where the language has threads, 20 more wake up ten
times a second, and 200 are idle. The cost is that of the sampler and its helper, in percent of one
core; the aim is at most 5. kvtop's own part, which is to decode their reports, is shown beside it.
The warm-up is long, because the sampler may exceed its share by half a second of CPU time at first.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.model.events import ON_CPU, WALL_CLOCK, Event, RuntimeSampleBatch
from kvtop.model.profile.stacks import StackTable
from kvtop.model.runtimes import RUNTIMES

PYTHON = """
import threading, time
def rest(seconds):
    while True: time.sleep(seconds)
def work(depth): return work(depth - 1) + 1 if depth else sum(n % 7 for n in range(100_000))
for seconds in 20 * [0.1] + 200 * [3600]: threading.Thread(target=rest, args=[seconds]).start()
while True: work(30)
"""
NODE = """
function work(depth) {
  if (depth) return work(depth - 1) + 1;
  let sum = 0;
  for (let n = 0; n < 1e6; n++) sum += n % 7;
  return sum;
}
(function tick() { work(30); setImmediate(tick); })();
"""
JAVA = """
import java.util.concurrent.locks.LockSupport;
public class Work {
  static volatile long sum;
  static long work(int depth) {
    if (depth > 0) return work(depth - 1) + 1;
    for (int n = 0; n < 1_000_000; n++) sum += n % 7;
    return sum;
  }
  public static void main(String[] arguments) {
    for (int n = 0; n < 220; n++) {
      long nanoseconds = n < 20 ? 100_000_000L : 3_600_000_000_000L;
      new Thread(() -> { while (true) LockSupport.parkNanos(nanoseconds); }).start();
    }
    while (true) work(30);
  }
}
"""
PHP = """<?php
function work($depth) {
  if ($depth) return work($depth - 1) + 1;
  for ($n = $sum = 0; $n < 100000; $n++) $sum += $n % 7;
  return $sum;
}
while (true) work(30);
"""
RUBY = """
def work(depth) = depth > 0 ? work(depth - 1) + 1 : (0...100_000).sum { |n| n % 7 }
([0.1] * 20 + [3600] * 200).each { |seconds| Thread.new { loop { sleep seconds } } }
loop { work(30) }
"""
PROGRAMS = {
    "python": (sys.executable, "work.py", PYTHON),
    "node": ("node", "work.js", NODE),
    "java": ("java", "Work.java", JAVA),
    "php": ("php", "work.php", PHP),
    "ruby": ("ruby", "work.rb", RUBY),
}
"""The interpreter, the file name and the source, by `Runtime.name`."""


async def measure(pid: int, warm_up: float, seconds: float) -> str:
    """Return a row of the table."""
    counts = Counter[str]()

    def emit(event: Event) -> None:
        if isinstance(event, RuntimeSampleBatch):
            counts.update(sample.event for sample in event.samples)

    driver = RuntimeDriver(StackTable(), [pid])
    task = asyncio.create_task(driver.run(emit))
    await asyncio.sleep(warm_up)
    counts.clear()
    sampler_before, own_before = driver.cpu_seconds, time.process_time()
    await asyncio.sleep(seconds)
    sampler, own = driver.cpu_seconds - sampler_before, time.process_time() - own_before
    row = (
        f"{100 * sampler / seconds:6.1f}% {100 * own / seconds:6.1f}% "
        f"{counts[ON_CPU] / seconds:9.0f} {counts[WALL_CLOCK] / seconds:13.0f}  {driver.problem}"
    )
    await driver.finish(within=5)
    await task
    return row.rstrip()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--warm-up", type=float, default=60.0)
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("runtimes", nargs="*", default=[runtime.name for runtime in RUNTIMES])
    options = parser.parse_args()
    print("runtime  sampler   kvtop  on-cpu/s  wall clock/s")
    for name in options.runtimes:
        interpreter, file, source = PROGRAMS[name]
        if shutil.which(interpreter) is None:
            print(f"{name:8} is not installed")
            continue
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, file).write_text(source)
            with subprocess.Popen([interpreter, file], cwd=directory) as target:
                try:
                    row = asyncio.run(measure(target.pid, options.warm_up, options.seconds))
                finally:
                    target.kill()
        print(f"{name:8} {row}", flush=True)


if __name__ == "__main__":
    main()
