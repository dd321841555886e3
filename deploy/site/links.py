"""An mdBook preprocessor that adapts links, which are written for the repository, to the site.

The README becomes the front page, and other pages from outside docs/ move to source/. A link to a file
that the site lacks, such as source code, becomes text with the file's path.
"""

import json
import re
import sys
from collections.abc import Iterator
from posixpath import dirname, join, normpath, relpath
from typing import Any

LINK = re.compile(r"\[([^\[\]]*)\]\(([^():#\s]+)(#[^()\s]*)?\)")


def chapters(items: list[Any]) -> Iterator[dict[str, Any]]:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def site_path(path: str) -> str:
    """Where a file of the repository is on the site. mdBook shows the summary beside every page."""
    if path in ("README.md", "docs/SUMMARY.md"):
        return "index.md"
    return path.removeprefix("docs/") if path.startswith("docs/") else f"source/{path}"


def adapt(text: str, page: str, pages: set[str]) -> str:
    def replace(link: re.Match[str]) -> str:
        path = normpath(join(dirname(page), link[2]))
        if path in pages or path.startswith("docs/"):
            return f"[{link[1]}]({relpath(site_path(path), dirname(site_path(page)) or '.')}{link[3] or ''})"
        if path.endswith(link[1].strip("`/")):
            return f"`{path}`"
        return f"{link[1]} (`{path}`)"

    return LINK.sub(replace, text)


def main() -> None:
    _, book = json.load(sys.stdin)
    pages = {normpath(join("docs", chapter["path"])): chapter for chapter in chapters(book["items"])}
    for page, chapter in pages.items():
        chapter["content"] = adapt(chapter["content"], page, set(pages))
        chapter["path"] = site_path(page)
    json.dump(book, sys.stdout)


# mdBook first asks whether a renderer is supported, with the argument `supports`.
if __name__ == "__main__" and len(sys.argv) == 1:
    main()
