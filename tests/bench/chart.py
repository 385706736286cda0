"""Draws measurements as an SVG image: one panel of horizontal bars for each, on a linear scale that starts at zero."""

from xml.sax.saxutils import escape

COLUMNS = 3
PANEL_WIDTH = 330
MARGIN = 16
TITLE_HEIGHT = 24
BAR_PITCH = 20
LABEL_WIDTH = 80
BAR_WIDTH_MAX = 160
FIRST_COLOR = "#0969da"
OTHER_COLOR = "#afb8c1"


def text(x, y, content, attributes=""):
    return f'<text x="{x:.0f}" y="{y}"{attributes}>{escape(content)}</text>'


def panel(x, y, title, bars):
    yield text(x, y + 12, title, ' font-weight="600"')
    longest = max(value for _, value, _ in bars)
    for index, (name, value, label) in enumerate(bars):
        top, width = y + TITLE_HEIGHT + index * BAR_PITCH, max(1, BAR_WIDTH_MAX * value / longest)
        yield text(x, top + 11, name)
        yield f'<rect x="{x + LABEL_WIDTH}" y="{top}" width="{width:.1f}" height="14" fill="{OTHER_COLOR if index else FIRST_COLOR}"/>'
        yield text(x + LABEL_WIDTH + width + 6, top + 11, label)


def draw(panels, caption):
    """Returns the image of `[(title, [(name, value, label)])]`. The first bar of each panel is highlighted."""
    elements, y = [], MARGIN
    for first in range(0, len(panels), COLUMNS):
        row = panels[first:first + COLUMNS]
        for column, (title, bars) in enumerate(row):
            elements += panel(MARGIN + column * PANEL_WIDTH, y, title, bars)
        y += TITLE_HEIGHT + max(len(bars) for _, bars in row) * BAR_PITCH + MARGIN
    elements.append(text(MARGIN, y + 8, caption, ' fill="#59636e"'))
    size = f'width="{COLUMNS * PANEL_WIDTH + MARGIN}" height="{y + 8 + MARGIN}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="Helvetica, Arial, sans-serif" font-size="12" fill="#1f2328">'
    return "\n".join([head, f'<rect {size} fill="#fff"/>', *elements, "</svg>\n"])
