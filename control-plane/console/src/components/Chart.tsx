// A chart of values over time. A value that was not measured is a shaded gap: it is never zero and never interpolated.

import type { UsageAxis } from "@proto/usage_pb";
import { useEffect, useRef, useState, type KeyboardEvent, type ReactNode } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { formatMoment } from "@/format";
import { useTheme } from "@/shell/theme";
import { plotOptions, type LineStyle, type PlotSettings } from "./plot";
import "./chart.css";

/** One line of a chart. */
export interface Series extends LineStyle {
  label: string;
  /** One value per interval of the axis; NaN if it was not measured. */
  values: number[];
}

interface ChartProps extends PlotSettings {
  title: string;
  axis: UsageAxis | undefined;
  series: Series[];
  /** Formats a value with its unit. */
  format: (value: number) => string;
  heightPx?: number;
  /** Renders a note below the chart, for the time of the cursor if there is one. */
  note?: (ms: number | undefined) => ReactNode;
}

/** Returns the end of each interval of `values`, in milliseconds since the Unix epoch. */
export function timesOf(axis: UsageAxis | undefined, values: number[]): number[] {
  return values.map((_, index) => Number(axis?.firstMs ?? 0) + index * (axis?.stepMs ?? 0));
}

/** A chart with a legend that shows the values under the pointer, or else the latest. The arrow keys move the cursor. */
export function Chart(props: ChartProps) {
  const { title, axis, series, format, span } = props;
  const times = timesOf(axis, series[0]?.values ?? []);
  const shown = times.flatMap((time, index) => (time >= span.fromMs && time <= span.toMs ? [index] : []));
  const { host, cursor, moveCursor } = usePlot(props, times);
  const index = cursor ?? shown.at(-1) ?? -1;
  const onKeyDown = (event: KeyboardEvent) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (step && shown.includes(index + step)) moveCursor(times[index + step]);
  };
  const summary = series.map((one) => describe(one, shown, format)).join(" ");
  return (
    <figure className="chart" aria-label={title}>
      <figcaption>
        <strong>{title}</strong>
        {series.map(({ label, values, color }) => (
          <span key={label} className="chart-key">
            <span className="swatch" style={{ background: `var(${color})` }} />
            <span className={label === title ? "visually-hidden" : "muted"}>{label}</span>
            {Number.isFinite(values[index]) ? format(values[index] ?? 0) : "not measured"}
          </span>
        ))}
        {cursor !== undefined && <span className="muted push">{formatMoment(times[index] ?? 0)}</span>}
      </figcaption>
      <div
        ref={host}
        className="chart-plot"
        style={{ height: props.heightPx ?? 150 }}
        role="img"
        aria-label={summary}
        tabIndex={0}
        onKeyDown={onKeyDown}
        onBlur={() => moveCursor(undefined)}
      />
      {props.note?.(cursor === undefined ? undefined : times[cursor])}
    </figure>
  );
}

/** The text alternative of a line. */
function describe({ label, values }: Series, shown: number[], format: ChartProps["format"]): string {
  const measured = shown.map((index) => values[index] ?? NaN).filter(Number.isFinite);
  if (measured.length === 0) return `${label}: not measured.`;
  const mean = measured.reduce((sum, value) => sum + value) / measured.length;
  const gaps = measured.length < shown.length ? ", with gaps" : "";
  return `${label}: latest ${format(measured.at(-1) ?? 0)}, mean ${format(mean)}, peak ${format(Math.max(...measured))}${gaps}.`;
}

/** Keeps a uPlot in `host`, and returns the index of the value under its cursor. */
function usePlot(props: ChartProps, times: number[]) {
  const host = useRef<HTMLDivElement>(null);
  const [plot, setPlot] = useState<uPlot>();
  const [cursor, setCursor] = useState<number>();
  const latest = useRef(props);
  const styles = props.series.map(({ color, shape }) => ({ color, shape }));
  useEffect(() => {
    const element = host.current;
    if (!element) return;
    const size = () => ({ width: element.clientWidth, height: element.clientHeight });
    const options = plotOptions(() => latest.current, styles, setCursor);
    const created = new uPlot({ ...options, ...size() }, [[], ...styles.map(() => [])], element);
    const observer = new ResizeObserver(() => created.setSize(size()));
    observer.observe(element);
    setPlot(created);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [useTheme(), JSON.stringify(styles)]);
  useEffect(() => {
    latest.current = props;
    const lines = props.series.map(({ values }) => values.map((value) => (Number.isFinite(value) ? value : null)));
    plot?.setData([times, ...lines]);
    // The values of a reply arrive together with its axis.
  }, [plot, props.axis, props.span.fromMs, props.span.toMs]);
  const moveCursor = (ms: number | undefined) =>
    plot?.setCursor(ms === undefined ? { left: -10, top: -10 } : { left: plot.valToPos(ms, "x"), top: 1 });
  return { host, cursor, moveCursor };
}
