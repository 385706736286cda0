// A bar that shows how a total is divided.

/** One part of a bar. */
export interface Segment {
  /** Unique in the bar. */
  key: string;
  value: number;
  /** A CSS colour. */
  color: string;
  /** The tooltip. */
  title?: string;
  dimmed?: boolean;
}

/** Shows `segments` as parts of `total`, or of their sum if that is larger. `label` states the same in words. */
export function Meter({ label, total, segments }: { label: string; total: number; segments: Segment[] }) {
  const shown = segments.filter(({ value }) => value > 0);
  const scale = Math.max(
    total,
    shown.reduce((sum, { value }) => sum + value, 0),
  );
  return (
    <div className="meter" role="img" aria-label={label}>
      {shown.map(({ key, value, color, title, dimmed }) => (
        <span
          key={key}
          title={title}
          style={{ width: `${(100 * value) / scale}%`, background: color, opacity: dimmed ? 0.15 : 1 }}
        />
      ))}
    </div>
  );
}
