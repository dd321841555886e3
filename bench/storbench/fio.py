"""fio: the targets that it can use, and its results."""

import json
import os
import selectors
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from .process import Failure, Timeout, cpu_seconds, require

Options = Mapping[str, str | int | Path]
# Time allowed for fio beyond a job's run time, and for a job without one.
TIMEOUT = 900
# The default clock needs a calibration, which adds 0.1 s to each run.
DEFAULTS: Options = {"thread": 1, "randrepeat": 0, "norandommap": 1, "clocksource": "clock_gettime"}


@dataclass(frozen=True)
class Target:
    """A device for fio, with the processes that serve it."""

    name: str
    options: Options
    servers: list[int] = field(default_factory=list)
    env: Mapping[str, str] = field(default_factory=dict)
    # The file that the server writes through the page cache.
    cached_file: Path | None = None
    # The servers that are Stor's engines.
    engines: list[int] = field(default_factory=list)
    # Further devices that get the same job at the same time.
    others: Sequence[Options] = ()


def together(first: Target, *others: Target) -> Target:
    """Returns a target whose results are those of all these devices."""
    return replace(
        first,
        servers=list({pid for one in (first, *others) for pid in one.servers}),
        engines=[pid for one in (first, *others) for pid in one.engines],
        others=[one.options for one in others],
    )


@dataclass(frozen=True)
class Result:
    """One run. CPU time per request is `client_us` for fio's job thread, and `server_us` with `engine_us`."""

    requests: int
    iops: float
    p99_us: float
    max_us: float
    server_us: float
    client_us: float = 0
    mib_per_s: float = 0
    engine_us: float = 0

    @property
    def cpu_us(self) -> float:
        return self.client_us + self.server_us


class Load:
    """A running fio."""

    def __init__(self, target: Target, options: Options, scratch: Path) -> None:
        require("fio", "fio")
        job = scratch / "job.fio"
        with job.open("w") as file:
            for device in (target.options, *target.others):
                settings = {**DEFAULTS, "group_reporting": 1, **device, **options}
                file.write("[job]\n" + "".join(f"{key}={value}\n" for key, value in settings.items()))
        self.target, self.scratch = target, scratch
        self.timeout = TIMEOUT + int(str(options.get("runtime", 0)).removesuffix("ms")) // 1000
        self.cpu_before, self.engine_before = cpu_seconds(target.servers), cpu_seconds(target.engines)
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
        # Popen.wait would poll, and so take CPU time from the job.
        with (
            os.fdopen(os.pidfd_open(self.child.pid), "rb") as exited,
            selectors.DefaultSelector() as selector,
        ):
            selector.register(exited, selectors.EVENT_READ)
            if not selector.select(self.timeout):
                raise Timeout(f"fio on {self.target.name} has not finished after {self.timeout} s")
        status = self.child.wait()
        servers = cpu_seconds(self.target.servers) - self.cpu_before
        engine = cpu_seconds(self.target.engines) - self.engine_before
        output = self.scratch / "result.json"
        text = output.read_text() if output.exists() else ""
        job = json.loads(text[text.index("{") :])["jobs"][0] if '"jobs"' in text else None
        if not job or job["error"] or (status and not interrupted):
            raise Failure(
                f"fio failed on {self.target.name}: {(self.scratch / 'log').read_text()}{text[:500]}"
            )
        sides = job["read"], job["write"]
        side, requests = max(sides, key=lambda one: one["total_ios"]), sum(one["total_ios"] for one in sides)
        if not requests:
            raise Failure(f"fio completed no request on {self.target.name}")
        return Result(
            requests=requests,
            iops=sum(one["iops"] for one in sides),
            mib_per_s=sum(one["bw_bytes"] for one in sides) / 2**20,
            p99_us=side["clat_ns"]["percentile"]["99.000000"] / 1e3,
            max_us=side["lat_ns"]["max"] / 1e3,
            client_us=(job["usr_cpu"] + job["sys_cpu"]) / 100 * job["job_runtime"] * 1e3 / requests,
            server_us=servers / requests * 1e6,
            engine_us=engine / requests * 1e6,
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


def timed(pattern: str, block_kib: int, depth: int, size: int, seconds: float) -> Options:
    """Returns the options of a job that runs for `seconds` in the first `size` bytes."""
    shape: Options = {"rw": pattern, "bs": f"{block_kib}k", "iodepth": depth, "size": size}
    return {**shape, "time_based": 1, "runtime": f"{round(seconds * 1e3)}ms"}


def fill(target: Target, size: int) -> Result:
    """Writes the first `size` bytes, so that later jobs do not measure allocation."""
    return run(target, {"rw": "write", "bs": "1m", "iodepth": 4, "size": size, "end_fsync": 1})
