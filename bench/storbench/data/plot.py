"""An SVG with one small bar chart for each job."""

from collections.abc import Collection, Mapping
from html import escape

from ..table import number

COLUMNS = 2
# In pixels.
PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH, ROW_HEIGHT, MARGIN = 380, 125, 195, 17, 14
STYLE = 'role="img" font-family="sans-serif" font-size="12" fill="#1f2328"'
HIGHLIGHT, GREY = "#1f6fd0", "#a5adb6"


def text(x: float, y: float, content: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" {attributes}>{escape(content)}</text>'


def bar_charts(title: str, panels: Mapping[str, Mapping[str, float]], highlighted: Collection[str]) -> str:
    """Each panel has its own scale, which starts at zero."""
    panel_height = (max(map(len, panels.values())) + 2) * ROW_HEIGHT
    width = COLUMNS * PANEL_WIDTH + MARGIN
    height = -(-len(panels) // COLUMNS) * panel_height + 3 * MARGIN
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" {STYLE}>',
        f"<title>{escape(title)}</title>",
        '<rect width="100%" height="100%" fill="white"/>',
        text(MARGIN, 24, title, 'font-size="14"'),
    ]
    for index, (heading, bars) in enumerate(panels.items()):
        left, top = MARGIN + index % COLUMNS * PANEL_WIDTH, 52 + index // COLUMNS * panel_height
        parts.append(text(left, top, heading, 'font-weight="bold"'))
        for row, (name, value) in enumerate(bars.items(), start=1):
            x, y = left + LABEL_WIDTH, top + row * ROW_HEIGHT
            length = max(1, round(value / max(bars.values()) * BAR_WIDTH))
            colour = HIGHLIGHT if name in highlighted else GREY
            parts += [
                text(x - 6, y, name, 'text-anchor="end"'),
                f'<rect x="{x}" y="{y - 10}" width="{length}" height="12" fill="{colour}"/>',
                text(x + length + 5, y, number(value)),
            ]
    return "\n".join([*parts, "</svg>\n"])
