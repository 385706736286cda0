// Lays out services from left to right, or downwards: where requests enter, the services that receive them, and their dependencies.

import { Graph, layout } from "@dagrejs/dagre";

/** What the layout needs to know of a service. */
export interface Vertex {
  name: string;
  /** Its hosts and published ports. */
  entries: string[];
  dependsOn: string[];
}

/** A service, or the entries of that service, in pixels. */
export interface Box {
  kind: "service" | "entries";
  name: string;
  left: number;
  top: number;
  width: number;
  height: number;
}

/** An arrow between two boxes. `path` is SVG path data. */
export interface Arrow {
  from: Pick<Box, "kind" | "name">;
  to: Pick<Box, "kind" | "name">;
  path: string;
}

/** The services that have an arrow; the others need no layout. */
export interface Layout {
  width: number;
  height: number;
  boxes: Box[];
  arrows: Arrow[];
}

/** The number of entries that a box lists. */
export const ENTRIES_MAX = 3;

/** More arrows are unreadable and slow to lay out: among 30 services, 55 took 170 ms and 110 took 680 ms. */
const DEPENDENCIES_MAX = 60;

const SERVICE_SIZE = { width: 184, height: 62 };
const entriesSize = (count: number) => ({ ...SERVICE_SIZE, height: 12 + 18 * Math.min(count, ENTRIES_MAX) });

/** Text in a graph that is scaled down further is hard to read. */
const SCALE_MIN = 0.75;

/** Returns the scale at which a layout fits a width in pixels; undefined if it would be unreadable. */
export function scaleToFit({ width }: Layout, available: number): number | undefined {
  return width * SCALE_MIN <= available ? Math.min(1, available / width) : undefined;
}

/** Returns the layout, and how many dependencies it omits because they lead elsewhere or are too many. */
export function layOut(vertices: Vertex[], direction: "right" | "down"): Layout & { omitted: number } {
  // A downward graph is laid out to the right, and then mirrored at the diagonal.
  const isDown = direction === "down";
  const turn = ({ width, height }: typeof SERVICE_SIZE) =>
    isDown ? { width: height, height: width } : { width, height };
  const names = new Set(vertices.map(({ name }) => name));
  const all = vertices.flatMap(({ name, dependsOn }) => dependsOn.map((other) => [name, other] as const));
  const drawn = all.filter(([, other]) => names.has(other)).slice(0, DEPENDENCIES_MAX);
  const graph = new Graph().setGraph({ rankdir: "LR", nodesep: 18, edgesep: 12, ranksep: isDown ? 40 : 56 });
  const add = (kind: Box["kind"], name: string, size = SERVICE_SIZE) => {
    graph.setNode(`${kind} ${name}`, { kind, name, ...turn(size) });
    return `${kind} ${name}`;
  };
  for (const { name, entries } of vertices.filter(({ entries }) => entries.length > 0)) {
    graph.setEdge(add("entries", name, entriesSize(entries.length)), add("service", name), { weight: 4 });
  }
  for (const [name, other] of drawn) graph.setEdge(add("service", name), add("service", other), {});
  if (graph.nodeCount() > 0) layout(graph);
  const boxOf = (id: string): Box => {
    const { kind, name, x, y, width, height } = graph.node(id);
    return { kind, name, left: x - width / 2, top: y - height / 2, width, height };
  };
  const arrows = graph.edges().map((edge) => {
    const [from, to] = [boxOf(edge.v), boxOf(edge.w)];
    return { from, to, path: route(from, to, graph.edge(edge).points, isDown) };
  });
  const boxes = graph
    .nodes()
    .map(boxOf)
    .sort((a, b) => a.left - b.left || a.top - b.top)
    .map((box) => (isDown ? { ...box, ...turn(box), left: box.top, top: box.left } : box));
  const { width = 0, height = 0 } = graph.graph();
  return { ...turn({ width, height }), boxes, arrows, omitted: all.length - drawn.length };
}

/** Joins the facing sides of two boxes with curves, and passes the columns between them where dagre has left room. */
function route(from: Box, to: Box, points: { x: number; y: number }[], isDown: boolean): string {
  const at = (x: number, y: number) => (isDown ? `${y},${x}` : `${x},${y}`);
  const column = isDown ? SERVICE_SIZE.height : SERVICE_SIZE.width;
  const start = { x: from.left + from.width, y: from.top + from.height / 2 };
  const end = { x: to.left - 2, y: to.top + to.height / 2 };
  // The inner points alternate between the gaps and the columns.
  const columns = points.slice(1, -1).filter((_, index) => index % 2 === 1);
  const passes = columns.flatMap(({ x, y }) => [-1, 1].map((side) => ({ x: x + (side * column) / 2, y })));
  const stops = [...passes, end];
  const curves = stops.map(({ x, y }, index) => {
    const previous = stops[index - 1] ?? start;
    const middle = (previous.x + x) / 2;
    return `C${at(middle, previous.y)} ${at(middle, y)} ${at(x, y)}`;
  });
  return `M${at(start.x, start.y)} ${curves.join(" ")}`;
}
