"""Context switches and system calls of running processes, counted with perf.

Counting slows every system call of the machine, so it needs a run of its own.
"""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from . import process

EVENTS = {"context-switches": "switches", "raw_syscalls:sys_enter": "syscalls"}
TIMEOUT = 60


def parse(output: str) -> dict[str, int]:
    """Without privileges, perf adds `:u` to an event and counts nothing. Such an event is left out."""
    rows = [line.split(",") for line in output.splitlines()]
    return {row[2]: int(row[0]) for row in rows if len(row) > 2 and row[0].isdecimal() and row[2] in EVENTS}


@cache
def is_available(event: str) -> bool:
    try:
        found = event in parse(process.run(["perf", "stat", "-x,", "--log-fd", "1", "-e", event, "true"]))
    except (process.Failure, OSError):
        found = False
    if not found:
        process.note(f"skipping the counter {event}: it needs root and perf (apt-get install linux-perf)")
    return found


@contextmanager
def counting(pids: Sequence[int]) -> Iterator[dict[str, int]]:
    """Fills the dictionary when the block ends."""
    counts: dict[str, int] = {}
    events = ",".join(filter(is_available, EVENTS))
    if not events or not pids:
        yield counts
        return
    with TemporaryDirectory(prefix="stor-bench-perf.") as scratch:
        started = Path(scratch) / "started"
        command = ["perf", "stat", "-x,", "-e", events, "-p", ",".join(map(str, pids))]
        # perf counts while this shell runs, which is until its input is closed.
        command += ["--", "sh", "-c", ': >"$0"; read -r line', str(started)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as perf:
            try:
                process.wait_for("perf", lambda: started.exists() or perf.poll() is not None, TIMEOUT, 0.01)
                yield counts
                output = perf.communicate(timeout=TIMEOUT)[1]
            finally:
                perf.kill()
    counts.update((EVENTS[event], count) for event, count in parse(output).items())
    if not counts:
        process.note(f"perf counted nothing: {output.strip()}")
