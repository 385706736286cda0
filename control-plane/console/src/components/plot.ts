// The options of uPlot for `Chart`, and the ticks of a time axis, which other views can share with a chart.

import uPlot from "uplot";
import { cssVariable } from "@/shell/theme";

/** A stretch of time, in milliseconds since the Unix epoch. */
export interface Span {
  fromMs: number;
  toMs: number;
}

/** How a chart is scaled. */
export interface PlotSettings {
  span: Span;
  /** Formats a value for the axis. */
  formatTick: (value: number) => string;
  /** The axis reaches at least this value, so that noise does not fill the chart. */
  top: number;
  /** Puts the ticks at powers of two, for bytes. */
  binary?: boolean;
  /** Leaves out the time axis, for a view that draws its own. */
  bare?: boolean;
  /** Times that get a vertical line. */
  marks?: number[];
}

/** How a line is drawn. */
export interface LineStyle {
  /** A variable of styles/tokens.css, such as `--series-1`. */
  color: string;
  /** With `steps`, a value holds until the next. A `limit` also does, and is dashed and not filled. */
  shape?: "steps" | "limit";
}

/** The width of the value axis. The plot takes the rest of the chart's width. */
export const GUTTER_PX = 64;

const TICK_STEPS_SECONDS = [5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 10_800, 21_600, 43_200];
const DAY_MS = 86_400_000;

/** Returns at most `count` round times within a span, with their labels. */
export function timeTicks({ fromMs, toMs }: Span, count: number): { ms: number; label: string }[] {
  const least = (toMs - fromMs) / count;
  const steps = TICK_STEPS_SECONDS.map((seconds) => seconds * 1000);
  const step = steps.find((ms) => ms >= least) ?? Math.ceil(least / DAY_MS) * DAY_MS;
  const style: Intl.DateTimeFormatOptions =
    step >= DAY_MS
      ? { month: "short", day: "numeric" }
      : { hourCycle: "h23", timeStyle: step < 60_000 ? "medium" : "short" };
  const format = new Intl.DateTimeFormat(undefined, style);
  const first = Math.ceil(fromMs / step) * step;
  const times = Array.from({ length: Math.floor((toMs - first) / step) + 1 }, (_, index) => first + index * step);
  return times.map((ms) => ({ ms, label: format.format(ms) }));
}

/** Returns the smallest round number that is at least `value`, and whose half is round too. */
function roundUp(value: number, binary = false): number {
  if (binary) return 2 ** Math.ceil(Math.log2(value));
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * ([1, 2, 3, 4, 6, 8].find((factor) => unit * factor >= value) ?? 10);
}

/** Returns options in the colours of the current theme. Charts on a page share their cursor. */
export function plotOptions(
  settings: () => PlotSettings,
  styles: LineStyle[],
  onCursor: (index: number | undefined) => void,
): Omit<uPlot.Options, "width" | "height"> {
  return {
    ms: 1,
    padding: [8, 0, settings().bare ? 8 : 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, bind: { dblclick: () => null }, sync: { key: "page" } },
    scales: {
      x: { time: false, range: () => [settings().span.fromMs, settings().span.toMs] },
      y: { range: (_, __, max) => [0, roundUp(Math.max((max ?? 0) * 1.05, settings().top), settings().binary)] },
    },
    axes: axes(settings),
    series: [{}, ...styles.map(line)],
    hooks: {
      drawClear: [shadeGaps, (plot) => drawMarks(plot, settings())],
      setCursor: [(plot) => onCursor(plot.cursor.idx ?? undefined)],
    },
  };
}

function line({ color, shape }: LineStyle): uPlot.Series {
  const stroke = cssVariable(color);
  return {
    stroke,
    width: 1.5,
    points: { show: false, filter: isolatedPoints, size: 4, fill: stroke },
    ...(shape && { paths: uPlot.paths.stepped?.({ align: 1 }) }),
    ...(shape === "limit" ? { dash: [4 * devicePixelRatio, 3 * devicePixelRatio] } : { fill: `${stroke}22` }),
  };
}

function drawMarks(plot: uPlot, { marks = [], span }: PlotSettings): void {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.fillStyle = `${cssVariable("--info")}99`;
  for (const ms of marks.filter((ms) => ms >= span.fromMs && ms <= span.toMs)) {
    ctx.fillRect(Math.round(plot.valToPos(ms, "x", true)), bbox.top, devicePixelRatio, bbox.height);
  }
  ctx.restore();
}

/** The space that a label of the time axis needs. */
const TICK_WIDTH_PX = 76;

function axes(settings: () => PlotSettings): uPlot.Axis[] {
  const look = { stroke: cssVariable("--text-muted"), font: `11px ${cssVariable("--font")}`, ticks: { show: false } };
  const ticks = (plot: uPlot) => timeTicks(settings().span, Math.max((plot.width - GUTTER_PX) / TICK_WIDTH_PX, 2));
  const fits = (plot: uPlot, ms: number) => plot.valToPos(ms, "x") < plot.width - GUTTER_PX - TICK_WIDTH_PX / 3;
  const time: uPlot.Axis = {
    show: !settings().bare,
    size: 24,
    grid: { show: false },
    splits: (plot) => ticks(plot).map(({ ms }) => ms),
    values: (plot) => ticks(plot).map(({ ms, label }) => (fits(plot, ms) ? label : "")),
  };
  const value: uPlot.Axis = {
    size: GUTTER_PX,
    gap: 8,
    grid: { stroke: cssVariable("--border"), width: 1 },
    splits: (_, __, ___, max) => [0, max / 2, max],
    values: (_, splits) => splits.map((split) => (split === 0 ? "0" : settings().formatTick(split))),
  };
  return [time, value].map((axis) => ({ ...look, ...axis }));
}

/** Selects the values between two gaps, which no line would show. */
function isolatedPoints(plot: uPlot, series: number): number[] {
  const values = Array.from(plot.data[series] ?? []);
  return values.flatMap((value, at) => (value != null && values[at - 1] == null && values[at + 1] == null ? [at] : []));
}

/** The width from which a gap has room for its label. */
const GAP_LABEL_PX = 90;

/** Shades the times before the first value and between values that were not measured. */
function shadeGaps(plot: uPlot): void {
  const { ctx, bbox, data } = plot;
  const clamp = (x: number) => Math.min(Math.max(x, bbox.left), bbox.left + bbox.width);
  const isMeasured = (index: number) => data[1]?.[index] != null;
  let left = bbox.left;
  ctx.save();
  ctx.font = `${11 * devicePixelRatio}px ${cssVariable("--font")}`;
  ctx.textAlign = "center";
  Array.from(data[0]).forEach((ms, index) => {
    if (!isMeasured(index) && index < data[0].length - 1) return;
    const right = clamp(plot.valToPos(ms, "x", true));
    if (!isMeasured(index) || !isMeasured(index - 1)) shade(plot, left, right - left);
    left = right;
  });
  ctx.restore();
}

function shade({ ctx, bbox }: uPlot, left: number, width: number): void {
  ctx.fillStyle = cssVariable("--neutral-soft");
  ctx.fillRect(left, bbox.top, width, bbox.height);
  if (width < GAP_LABEL_PX * devicePixelRatio) return;
  ctx.fillStyle = cssVariable("--text-muted");
  ctx.textBaseline = "middle";
  ctx.fillText("Not measured", left + width / 2, bbox.top + bbox.height / 4);
}
