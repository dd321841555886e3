"""fio: the targets that it can use, and its results."""

import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from .process import Failure, Timeout, cpu_seconds, require

Options = Mapping[str, str | int | Path]
# Time allowed for fio beyond a job's run time, and for a job without one.
TIMEOUT = 900


@dataclass(frozen=True)
class Target:
    """A device for fio, with the processes that serve it."""

    name: str
    options: Options
    servers: list[int] = field(default_factory=list)
    env: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Result:
    """One run of fio. `fio_us` and `server_us` are CPU time per request."""

    iops: float
    mib_per_s: float
    mean_us: float
    p99_us: float
    max_us: float
    fio_us: float
    server_us: float


class Load:
    """A running fio."""

    def __init__(self, target: Target, options: Options, scratch: Path) -> None:
        require("fio", "fio")
        settings = {"thread": 1, "randrepeat": 0, "norandommap": 1, **target.options, **options}
        job = scratch / "job.fio"
        job.write_text("[job]\n" + "".join(f"{key}={value}\n" for key, value in settings.items()))
        self.target, self.scratch = target, scratch
        self.timeout = TIMEOUT + int(str(options.get("runtime", 0)))
        self.cpu_before = cpu_seconds(target.servers)
        with (scratch / "log").open("wb") as log:
            self.child = subprocess.Popen(
                ["fio", "--output-format=json", "--output=result.json", job],
                cwd=scratch,
                env={**os.environ, **target.env},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def stop(self) -> Result:
        """Ends the job early. fio completes the requests in flight and reports as usual."""
        os.kill(self.child.pid, signal.SIGINT)
        return self.finish(interrupted=True)

    def finish(self, interrupted: bool = False) -> Result:
        deadline = time.monotonic() + self.timeout
        while not (ended := os.wait4(self.child.pid, os.WNOHANG))[0]:
            if time.monotonic() > deadline:
                raise Timeout(f"fio on {self.target.name} has not finished after {self.timeout} s")
            time.sleep(0.02)
        _, status, usage = ended
        self.child.returncode = os.waitstatus_to_exitcode(status)
        servers = cpu_seconds(self.target.servers) - self.cpu_before
        output = self.scratch / "result.json"
        text = output.read_text() if output.exists() else ""
        job = json.loads(text[text.index("{") :])["jobs"][0] if '"jobs"' in text else None
        if not job or job["error"] or (status and not interrupted):
            raise Failure(
                f"fio failed on {self.target.name}: {(self.scratch / 'log').read_text()}{text[:500]}"
            )
        side = max(job["read"], job["write"], key=lambda side: side["total_ios"])
        if not side["total_ios"]:
            raise Failure(f"fio completed no request on {self.target.name}")
        return Result(
            iops=side["iops"],
            mib_per_s=side["bw_bytes"] / 2**20,
            mean_us=side["lat_ns"]["mean"] / 1e3,
            p99_us=side["clat_ns"]["percentile"]["99.000000"] / 1e3,
            max_us=side["lat_ns"]["max"] / 1e3,
            fio_us=(usage.ru_utime + usage.ru_stime) / side["total_ios"] * 1e6,
            server_us=servers / side["total_ios"] * 1e6,
        )


@contextmanager
def start(target: Target, options: Options) -> Iterator[Load]:
    with tempfile.TemporaryDirectory(prefix="stor-bench-fio.") as scratch:
        load = Load(target, options, Path(scratch))
        try:
            yield load
        finally:
            load.child.kill()
            load.child.wait()


def run(target: Target, options: Options) -> Result:
    with start(target, options) as load:
        return load.finish()


def timed(pattern: str, block_kib: int, depth: int, size: int, seconds: int) -> Options:
    """Returns the options of a job that runs for `seconds` in the first `size` bytes."""
    shape: Options = {"rw": pattern, "bs": f"{block_kib}k", "iodepth": depth, "size": size}
    return {**shape, "time_based": 1, "runtime": seconds}


def fill(target: Target, size: int) -> Result:
    """Writes the first `size` bytes, so that later jobs do not measure allocation."""
    return run(target, {"rw": "write", "bs": "1m", "iodepth": 4, "size": size, "end_fsync": 1})
