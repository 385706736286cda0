// The picture of a node's packing: what its services reserve and use of its CPU or memory.

import { Link } from "wouter";
import { Meter, type Segment } from "@/components/Meter";
import { paths } from "@/paths";
import type { Dimension } from "./dimensions";
import { OTHER_COLOR, type PackedNode, type Packing } from "./packing";
import "./nodes.css";

interface BarsProps {
  packed: PackedNode;
  dimension: Dimension;
  colors: Packing["colors"];
  /** The key of a service to emphasize. */
  highlight?: string;
}

/** Two bars on the scale of the node's capacity. */
export function PackingBars(props: BarsProps) {
  const { node, used, gap } = props.packed;
  const { name, of, format, formatShare } = props.dimension;
  const capacity = of(node.capacity);
  const reserved = formatShare(of(node.reserved), capacity);
  const usedText = used ? format(of(used)) : gap && "unknown";
  return (
    <div className="packing">
      <span className="caption packing-label">Reserved</span>
      <Meter
        label={`${name} reserved: ${reserved}`}
        total={capacity}
        segments={segmentsOf(props, "reserved", of(node.reserved))}
      />
      <span className="packing-value">{reserved}</span>
      <span className="caption packing-label">Used</span>
      <Meter
        label={`${name} used: ${usedText}`}
        total={capacity}
        segments={used ? segmentsOf(props, "used", of(used)) : []}
      />
      <span className="packing-value muted" title={gap || undefined}>
        {usedText}
      </span>
    </div>
  );
}

function segmentsOf(
  { packed, dimension, colors, highlight }: BarsProps,
  field: "reserved" | "used",
  sum: number,
): Segment[] {
  const segment = (key: string, color: string, value: number): Segment => ({
    key,
    color,
    value,
    title: `${key}: ${dimension.format(value)} ${field}`,
    dimmed: highlight !== undefined && highlight !== key,
  });
  const amountOf = (key: string) => dimension.of(packed.shares.find((share) => share.key === key)?.[field]);
  const colored = [...colors].map(([key, color]) => segment(key, color, amountOf(key)));
  const rest = colored.reduce((remaining, { value }) => remaining - value, sum);
  return [...colored, segment("Other services", OTHER_COLOR, rest)];
}

/** The square that stands for a service. */
export function Swatch({ color = OTHER_COLOR }: { color?: string }) {
  return <span className="packing-swatch" style={{ background: color }} />;
}

/** Names the colours. Pointing at a service or focusing it emphasizes its segments. */
export function Legend({ colors, onHighlight }: { colors: Packing["colors"]; onHighlight: (key?: string) => void }) {
  if (colors.size === 0) return null;
  return (
    <ul className="packing-legend" aria-label="Largest services">
      {[...colors].map(([key, color]) => {
        const [namespace = "", service = ""] = key.split("/");
        const [show, hide] = [() => onHighlight(key), () => onHighlight()];
        return (
          <li key={key} onPointerEnter={show} onPointerLeave={hide} onFocus={show} onBlur={hide}>
            <Swatch color={color} />
            <Link href={paths.service(namespace, service)}>{key}</Link>
          </li>
        );
      })}
      <li className="muted">
        <Swatch /> Other services
      </li>
    </ul>
  );
}
