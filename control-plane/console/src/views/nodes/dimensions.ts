// CPU and memory, which are displayed alike.

import { formatBytes, formatCpu } from "@/format";

/** Any message with an amount of both. */
export interface Amount {
  cpuMillis: bigint;
  memoryBytes: bigint;
}

/** CPU or memory. */
export interface Dimension {
  name: string;
  of: (amount: Amount | undefined) => number;
  format: (value: number) => string;
  /** `1.5 of 4 CPU`. */
  formatShare: (value: number, total: number) => string;
}

export const CPU: Dimension = {
  name: "CPU",
  of: (amount) => Number(amount?.cpuMillis ?? 0),
  format: formatCpu,
  formatShare: (value, total) => `${formatCpu(value).replace(" CPU", "")} of ${formatCpu(total)}`,
};

export const MEMORY: Dimension = {
  name: "Memory",
  of: (amount) => Number(amount?.memoryBytes ?? 0),
  format: formatBytes,
  formatShare: (value, total) => `${formatBytes(value)} of ${formatBytes(total)}`,
};

export const DIMENSIONS = [CPU, MEMORY];
