#!/usr/bin/env python3
"""Builds the manual as a site in target/site. Fails on a warning, a missing page or a dead link."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from html import unescape
from pathlib import Path

from links import site_path

ROOT = Path(__file__).resolve().parents[2]
SITE = ROOT / "target/site"


def problems() -> Iterator[str]:
    for source in sorted(ROOT.glob("docs/**/*.md")):
        name = source.relative_to(ROOT).as_posix()
        if not (SITE / site_path(name)).with_suffix(".html").exists():
            yield f"{name} is not in docs/SUMMARY.md"
    files = {path.resolve() for path in SITE.rglob("*") if path.is_file()}
    pages = {path: path.read_text() for path in files if path.suffix == ".html"}
    for page, text in sorted(pages.items()):
        for link in re.findall(r'<(?:a|img|link|script) [^>]*?\b(?:href|src)="([^":]*)"', text):
            file, _, anchor = unescape(link).partition("#")
            linked = (page.parent / file).resolve() if file else page
            if linked not in files or (anchor and f' id="{anchor}"' not in pages.get(linked, "")):
                yield f"{page.name} has the dead link {link}"


def main() -> None:
    if shutil.which("mdbook") is None:
        sys.exit("mdbook is missing; install it with `cargo install mdbook`")
    build = subprocess.run(["mdbook", "build"], cwd=ROOT, check=False, stderr=subprocess.PIPE, text=True)
    if build.returncode != 0 or "WARN" in build.stderr:
        sys.exit(build.stderr)
    if found := list(problems()):
        sys.exit("\n".join(found))
    print(f"the site is in {SITE}")


if __name__ == "__main__":
    main()
