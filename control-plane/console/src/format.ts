// Formats quantities and times. The API's 64-bit integers arrive as `bigint`, which every function accepts.

type Quantity = number | bigint;

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** `12,345`. */
export function formatCount(count: Quantity): string {
  return whole.format(count);
}

/** `1 node`, `5,000 nodes`. */
export function plural(count: Quantity, one: string, many = `${one}s`): string {
  return `${formatCount(count)} ${Number(count) === 1 ? one : many}`;
}

/** `512 MiB`. */
export function formatBytes(bytes: Quantity): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let [value, unit] = [Number(bytes), 0];
  for (; value >= 1000 && unit < units.length - 1; unit++) value /= 1024;
  return `${short.format(value)} ${units[unit]}`;
}

/** `0.25 CPU`, from thousandths of a CPU. */
export function formatCpu(millis: Quantity): string {
  return `${short.format(Math.round(Number(millis)) / 1000)} CPU`;
}

/** `42%`, from a ratio. */
export function formatPercent(ratio: number): string {
  return ratio > 0 && ratio < 0.005 ? "<1%" : `${Math.round(ratio * 100)}%`;
}

/** `45s`, `12m`, `3h` or `2d`. */
export function formatDuration(ms: Quantity): string {
  const seconds = Math.floor(Math.abs(Number(ms)) / 1000);
  if (seconds < 60) return `${seconds}s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)}m`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)}h` : `${Math.floor(seconds / 86_400)}d`;
}

/** `2m` or `90s`: a configured period, which is not rounded. */
export function formatPeriod(ms: Quantity): string {
  const seconds = Number(ms) / 1000;
  if (seconds === 0 || seconds % 60 !== 0) return `${seconds}s`;
  return seconds % 3600 === 0 ? `${seconds / 3600}h` : `${seconds / 60}m`;
}

/** The local time of day, from milliseconds since the Unix epoch. */
export function formatClock(ms: Quantity): string {
  return new Date(Number(ms)).toLocaleTimeString(undefined, { hourCycle: "h23" });
}

/** The time of day if that is today, and otherwise the date and time. */
export function formatMoment(ms: Quantity): string {
  return new Date(Number(ms)).toDateString() === new Date().toDateString() ? formatClock(ms) : formatDateTime(ms);
}

/** `12.5 ms` or `1.2 s`, from milliseconds. */
export function formatLatency(ms: number): string {
  return ms < 1000 ? `${short.format(ms)} ms` : `${short.format(ms / 1000)} s`;
}

/** The local date and time, from milliseconds since the Unix epoch. */
export function formatDateTime(ms: Quantity): string {
  return new Date(Number(ms)).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });
}

/** `Rollout started`, from `rollout_started` or `ROLLOUT_STARTED`. */
export function formatConstant(name: string): string {
  return capitalize(name.toLowerCase().replaceAll("_", " "));
}

/** Starts `text` with a capital letter. */
export function capitalize(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}
