"""Draws measurements as an SVG image: panels of horizontal bars or of replicas over time, on linear scales that start at zero."""

import collections
import math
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
    return image(COLUMNS * PANEL_WIDTH + MARGIN, y + 8 + MARGIN, elements)


def image(width, height, elements):
    size = f'width="{width}" height="{height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="Helvetica, Arial, sans-serif" font-size="12" fill="#1f2328">'
    return "\n".join([head, f'<rect {size} fill="#fff"/>', *elements, "</svg>\n"])


# Each series is a list of `(seconds, replicas)`, in which a value holds until the next. `failures` are times.
Timeline = collections.namedtuple("Timeline", "title demand ideal replicas failures")

PLOT_WIDTH = 450
PLOT_HEIGHT = 100
AXIS_WIDTH = 24
TIMELINE_PITCH = (PLOT_WIDTH + AXIS_WIDTH + 2 * MARGIN, TITLE_HEIGHT + PLOT_HEIGHT + 2 * MARGIN)
DEMAND = 'fill="#d8dee4"'
IDEAL = 'fill="none" stroke="#1f2328" stroke-dasharray="3 2"'
REPLICAS = f'fill="none" stroke="{FIRST_COLOR}" stroke-width="2"'
FAILURES = 'fill="none" stroke="#cf222e" stroke-width="1.5"'
MUTED = ' fill="#59636e"'


def steps(series, x_of, y_of):
    """Returns the path of a series from its first value to the right edge."""
    changes = [point for earlier, point in zip(series, series[1:]) if point[1] != earlier[1]]
    return f"0 {y_of(series[0][1]):.1f}" + "".join(f"H{x_of(at):.1f}V{y_of(value):.1f}" for at, value in changes) + f"H{PLOT_WIDTH}"


def timeline(panel, seconds):
    """Yields the elements of a panel, relative to the top left corner of its plot."""
    top = 2 * math.ceil(max(value for _, value in panel.demand + panel.replicas) / 2 + 0.01)

    def x_of(at):
        return PLOT_WIDTH * at / seconds

    def y_of(value):
        return PLOT_HEIGHT * (1 - value / top)

    yield text(0, -10, panel.title, ' font-weight="600"')
    for value in (0, top // 2, top):
        yield f'<path d="M0 {y_of(value):.1f}h{PLOT_WIDTH}" stroke="#eaeef2"/>'
        yield text(-6, round(y_of(value)) + 4, str(value), f' text-anchor="end"{MUTED}')
    for sixth in range(7):
        yield text(PLOT_WIDTH * sixth / 6, PLOT_HEIGHT + 16, f"{seconds * sixth / 6:.0f} s", f' text-anchor="middle"{MUTED}')
    yield f'<path d="M{steps(panel.demand, x_of, y_of)}V{PLOT_HEIGHT}H0z" {DEMAND}/>'
    yield f'<path d="M{steps(panel.replicas, x_of, y_of)}" {REPLICAS}/>'
    yield f'<path d="M{steps(panel.ideal, x_of, y_of)}" {IDEAL}/>'
    if panel.failures:
        yield f'<path d="{"".join(f"M{x} {PLOT_HEIGHT}v-8" for x in sorted({round(x_of(at)) for at in panel.failures}))}" {FAILURES}/>'


def legend(y):
    keys = [("M0 -10h24v12H0z", DEMAND, "Arrivals, divided by the target"), ("M0 -4h24", IDEAL, "Ideal replicas"),
            ("M0 -4h24", REPLICAS, "Running containers"), ("M12 0v-8", FAILURES, "Failed requests")]
    for index, (path, look, label) in enumerate(keys):
        yield f'<g transform="translate({MARGIN + AXIS_WIDTH + index * TIMELINE_PITCH[0] // 2} {y})"><path d="{path}" {look}/>{text(32, 0, label)}</g>'


def draw_timelines(panels, seconds):
    """Returns the image of `Timeline`s in two columns, followed by their legend."""
    elements = []
    for index, panel in enumerate(panels):
        x = MARGIN + AXIS_WIDTH + index % 2 * TIMELINE_PITCH[0]
        y = MARGIN + TITLE_HEIGHT + index // 2 * TIMELINE_PITCH[1]
        elements += [f'<g transform="translate({x} {y})">', *timeline(panel, seconds), "</g>"]
    bottom = math.ceil(len(panels) / 2) * TIMELINE_PITCH[1] + 2 * MARGIN
    return image(2 * TIMELINE_PITCH[0] + MARGIN, bottom + MARGIN, [*elements, *legend(bottom)])
