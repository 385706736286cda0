// The graph of an application. Services are links in reading order, and name their dependencies to screen readers.

import type { ServiceSummary } from "@proto/summaries_pb";
import { Globe } from "lucide-react";
import { useLayoutEffect, useMemo, useRef, useState, type CSSProperties } from "react";
import { Link } from "wouter";
import { toneOf } from "@/components/Badge";
import { capitalize, formatCount, plural } from "@/format";
import { paths } from "@/paths";
import { formatImage, formatPublished } from "./cells";
import { ENTRIES_MAX, layOut, scaleToFit, type Layout } from "./graph";
import "./graph.css";

const entriesOf = ({ routes, ports }: ServiceSummary) => [...routes, ...ports.map(formatPublished)];

/** As in graph.css. */
const PADDING_PX = 24;

/** Returns a ref, and the width of its element in pixels. */
function useWidth() {
  const ref = useRef<HTMLDivElement>(null);
  const [width, setWidth] = useState(Infinity);
  useLayoutEffect(() => {
    const measure = () => setWidth(ref.current?.clientWidth ?? Infinity);
    const observer = new ResizeObserver(measure);
    if (ref.current) observer.observe(ref.current);
    measure();
    return () => observer.disconnect();
  }, []);
  return [ref, width] as const;
}

/**
 * Draws services with an arrow to each dependency: to the right if that fits, or else downwards. Those without any arrow
 * follow in a grid. If neither fits, all are in a grid and name their dependencies.
 */
export function ServiceGraph({ services }: { services: ServiceSummary[] }) {
  const [ref, width] = useWidth();
  const available = Math.max(width - 2 * PADDING_PX, 1);
  const vertices = services.map((one) => ({ name: one.name, entries: entriesOf(one), dependsOn: one.dependsOn }));
  const right = useMemo(() => layOut(vertices, "right"), [JSON.stringify(vertices)]);
  const isTooWide = !scaleToFit(right, available);
  const layout = useMemo(() => (isTooWide ? layOut(vertices, "down") : right), [right, isTooWide]);
  const scale = scaleToFit(layout, available);
  const alone = services.filter(({ name }) => !scale || !layout.boxes.some((box) => box.name === name));
  return (
    <div className="graph" ref={ref} data-direction={!scale ? "none" : isTooWide ? "down" : "right"}>
      {scale && layout.boxes.length > 0 && <Connected layout={layout} scale={scale} services={services} />}
      {alone.length > 0 && (
        <div className="graph-alone">
          {alone.map((service) => (
            <ServiceBox key={service.id} service={service} />
          ))}
        </div>
      )}
      {scale && layout.omitted > 0 && (
        <p className="muted">Not drawn: {plural(layout.omitted, "dependency", "dependencies")}.</p>
      )}
    </div>
  );
}

function Connected({ layout, scale, services }: { layout: Layout; scale: number; services: ServiceSummary[] }) {
  const { width, height, boxes, arrows } = layout;
  const [active, setActive] = useState<string>();
  return (
    <div className="graph-connected">
      <div className="graph-canvas" style={{ width, height, zoom: scale }}>
        <svg width={width} height={height} aria-hidden>
          <marker id="arrowhead" viewBox="0 0 6 8" refX="5" refY="4" markerWidth="5" markerHeight="6" orient="auto">
            <path d="M0,0 6,4 0,8z" />
          </marker>
          {arrows.map(({ from, to, path }) => (
            <path key={path} d={path} className={from.kind} data-active={active === from.name || active === to.name} />
          ))}
        </svg>
        {boxes.map(({ kind, name, ...style }) => {
          const service = services.find((one) => one.name === name);
          if (!service) return null;
          if (kind === "entries") return <Entries key={`${name} entries`} service={service} style={style} />;
          return <ServiceBox key={name} service={service} style={style} onActive={setActive} />;
        })}
      </div>
    </div>
  );
}

function Entries({ service, style }: { service: ServiceSummary; style: CSSProperties }) {
  const entries = entriesOf(service);
  const further = entries.length - ENTRIES_MAX + 1;
  const lines = further > 1 ? [...entries.slice(0, ENTRIES_MAX - 1), `${further} more`] : entries;
  return (
    <div className="graph-entries" style={style} title={entries.join("\n")}>
      <Globe aria-hidden />
      <div className="grow">
        {lines.map((line, index) => (
          <div key={index} className="truncate">
            {line}
          </div>
        ))}
        <span className="visually-hidden">to {service.name}</span>
      </div>
    </div>
  );
}

interface ServiceBoxProps {
  service: ServiceSummary;
  style?: CSSProperties;
  /** Receives the name while the box has the pointer or the focus. */
  onActive?: (name: string | undefined) => void;
}

function ServiceBox({ service, style, onActive }: ServiceBoxProps) {
  const { namespace, name, status, replicas, images, dependsOn, isRollingOut } = service;
  const [enter, leave] = [() => onActive?.(name), () => onActive?.(undefined)];
  return (
    <Link
      href={paths.service(namespace, name, isRollingOut ? "rollout" : undefined)}
      className={`graph-service tone-${toneOf(status)}`}
      style={style}
      title={status?.reason || undefined}
      onPointerEnter={enter}
      onPointerLeave={leave}
      onFocus={enter}
      onBlur={leave}
    >
      <span className="row">
        <span className="dot" />
        <strong className="truncate">{name}</strong>
        <span className="muted numeric push">
          {formatCount((replicas?.ready ?? 0) + (replicas?.completed ?? 0))}/{formatCount(replicas?.desired ?? 0)}
        </span>
      </span>
      <span className="truncate muted">
        <span className="toned">{capitalize(status?.label ?? "")}</span> · {formatImage(images[0] ?? "")}
      </span>
      {dependsOn.length > 0 && (
        <span className="visually-hidden muted graph-dependencies">Depends on {dependsOn.join(", ")}</span>
      )}
    </Link>
  );
}
