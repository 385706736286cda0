// The views, their addresses, and the permissions without which they are not offered. Each view is loaded on demand.

import {
  Activity,
  Boxes,
  Braces,
  FileCog,
  Gauge,
  Globe,
  HardDrive,
  KeyRound,
  Layers,
  LayoutDashboard,
  Rocket,
  ScrollText,
  Server,
  TextSearch,
  Users,
  type LucideIcon,
} from "lucide-react";
import type { ComponentType } from "react";
import type { Permission } from "@/api/access";

/** A view, which reads the parameters of its pattern with `useParams`. */
export interface View {
  pattern: string;
  load: () => Promise<{ default: ComponentType }>;
}

export const VIEWS: View[] = [
  { pattern: "/", load: () => import("@/views/overview/OverviewPage") },
  { pattern: "/events", load: () => import("@/views/events/EventsPage") },
  { pattern: "/logs", load: () => import("@/views/logs/SearchPage") },
  { pattern: "/nodes", load: () => import("@/views/nodes/NodesPage") },
  { pattern: "/nodes/:node/:tab?", load: () => import("@/views/nodes/NodePage") },
  { pattern: "/advice", load: () => import("@/views/advice/AdvicePage") },
  { pattern: "/applications", load: () => import("@/views/applications/ApplicationsPage") },
  { pattern: "/applications/:namespace", load: () => import("@/views/applications/ApplicationPage") },
  {
    pattern: "/applications/:namespace/:service/replicas/:replica/:tab?",
    load: () => import("@/views/applications/ReplicaPage"),
  },
  {
    pattern: "/applications/:namespace/:service/:tab?",
    load: () => import("@/views/applications/ServicePage"),
  },
  { pattern: "/deploy", load: () => import("@/views/deploy/DeployPage") },
  { pattern: "/images", load: () => import("@/views/lists/ImagesPage") },
  { pattern: "/volumes", load: () => import("@/views/lists/VolumesPage") },
  { pattern: "/routes", load: () => import("@/views/lists/RoutesPage") },
  { pattern: "/configs", load: () => import("@/views/lists/ConfigsPage") },
  { pattern: "/secrets", load: () => import("@/views/lists/SecretsPage") },
  { pattern: "/objects", load: () => import("@/views/objects/ObjectsPage") },
  { pattern: "/objects/yaml", load: () => import("@/views/objects/ObjectPage") },
  { pattern: "/users", load: () => import("@/views/lists/UsersPage") },
  { pattern: "/audit", load: () => import("@/views/lists/AuditPage") },
];

/** An entry of the navigation. It is offered if the user has its permission in any namespace. */
export interface Destination {
  group: string;
  label: string;
  href: string;
  icon: LucideIcon;
  permission: Permission;
}

const list = (resource: string): Permission => ({ verb: "list", resource });

export const DESTINATIONS: Destination[] = [
  { group: "", label: "Overview", href: "/", icon: LayoutDashboard, permission: { verb: "get", resource: "cluster" } },
  { group: "", label: "Applications", href: "/applications", icon: Boxes, permission: list("services") },
  { group: "", label: "Nodes", href: "/nodes", icon: Server, permission: list("nodes") },
  { group: "", label: "Advice", href: "/advice", icon: Gauge, permission: { verb: "get", resource: "metrics" } },
  { group: "", label: "Events", href: "/events", icon: Activity, permission: list("events") },
  { group: "", label: "Logs", href: "/logs", icon: TextSearch, permission: { verb: "get", resource: "replicas/log" } },
  { group: "", label: "Deploy", href: "/deploy", icon: Rocket, permission: { verb: "create", resource: "services" } },
  { group: "Resources", label: "Images", href: "/images", icon: Layers, permission: list("images") },
  { group: "Resources", label: "Volumes", href: "/volumes", icon: HardDrive, permission: list("volumes") },
  { group: "Resources", label: "Routes", href: "/routes", icon: Globe, permission: list("routes") },
  { group: "Resources", label: "Configs", href: "/configs", icon: FileCog, permission: list("configs") },
  { group: "Resources", label: "Secrets", href: "/secrets", icon: KeyRound, permission: list("secrets") },
  // A role may cover any one type, so this is offered like the overview.
  {
    group: "Resources",
    label: "Kubernetes",
    href: "/objects",
    icon: Braces,
    permission: { verb: "get", resource: "cluster" },
  },
  { group: "Access", label: "Users", href: "/users", icon: Users, permission: list("users") },
  { group: "Access", label: "Audit log", href: "/audit", icon: ScrollText, permission: list("audit") },
];
