#!/usr/bin/python3 -S
"""Background jobs of an NFS client. A job ends at its first error.

workload.py start JOB FILE    starts `hold`, `compete` or `count`, and waits for its first steps
workload.py progress JOB...   waits for further steps
workload.py stop JOB          prints the number of steps, and the longest one in seconds
"""

import fcntl
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

TIMEOUT = 150


def try_lock(file: int) -> bool:
    try:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def hold(file: int, step: int) -> None:
    """Keeps a lock, and appends a whole page, so that no later write repairs a lost one."""
    if step == 1:
        assert try_lock(file), "the file is locked"
    os.write(file, b"%4095d\n" % step)
    os.fsync(file)


def compete(file: int, _step: int) -> None:
    assert not try_lock(file), "got the lock that another client holds"


def count(file: int, _step: int) -> None:
    """Increments a counter that clients share."""
    while not try_lock(file):
        time.sleep(0.05)
    os.pwrite(file, b"%d\n" % (int(os.pread(file, 32, 0) or b"0") + 1), 0)
    os.fsync(file)
    fcntl.lockf(file, fcntl.LOCK_UN)


def run(job: str, path: str) -> None:
    action = {"hold": hold, "compete": compete, "count": count}[job]
    file = os.open(path, os.O_RDWR | os.O_CREAT)
    step, longest = 0, 0.0
    while not Path(f"/run/{job}.stop").exists():
        step, began = step + 1, time.monotonic()
        action(file, step)
        longest = max(longest, time.monotonic() - began)
        print(f"{step} {longest:.1f}", flush=True)
        time.sleep(0.1)
    os.close(file)
    Path(f"/run/{job}.stop").unlink()


def steps(job: str) -> list[str]:
    if errors := Path(f"/run/{job}.errors").read_text():
        sys.exit(f"{job} failed: {errors}")
    return Path(f"/run/{job}.steps").read_text().splitlines()


def wait(job: str, is_done: Callable[[int], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not is_done(len(steps(job))):
        if time.monotonic() > deadline:
            sys.exit(f"{job} hangs after {len(steps(job))} steps")
        time.sleep(0.2)


def progress(job: str) -> None:
    goal = len(steps(job)) + 5
    wait(job, lambda done: done >= goal)


match sys.argv[1:]:
    case ["start", name, target]:
        with Path(f"/run/{name}.steps").open("w") as out, Path(f"/run/{name}.errors").open("w") as err:
            if os.fork():
                progress(name)
            else:
                os.dup2(out.fileno(), 1)
                os.dup2(err.fileno(), 2)
                run(name, target)
    case ["progress", *names]:
        for name in names:
            progress(name)
    case ["stop", name]:
        Path(f"/run/{name}.stop").touch()
        wait(name, lambda _: not Path(f"/run/{name}.stop").exists())
        print(steps(name)[-1])
    case _:
        sys.exit(__doc__)
