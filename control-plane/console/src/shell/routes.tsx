// The views, their addresses, and the permissions without which they are not offered. Each view is loaded on demand.

import {
  Activity,
  Boxes,
  FileCog,
  Globe,
  HardDrive,
  KeyRound,
  Layers,
  LayoutDashboard,
  Rocket,
  ScrollText,
  Server,
  Users,
  type LucideIcon,
} from "lucide-react";
import { lazy, type ComponentType } from "react";
import type { Permission } from "@/api/access";

/** A view, which reads the parameters of its pattern with `useParams`. */
export interface View {
  pattern: string;
  component: ComponentType;
}

export const VIEWS: View[] = [
  { pattern: "/", component: lazy(() => import("@/views/overview/OverviewPage")) },
  { pattern: "/events", component: lazy(() => import("@/views/events/EventsPage")) },
  { pattern: "/nodes", component: lazy(() => import("@/views/nodes/NodesPage")) },
  { pattern: "/nodes/:node/:tab?", component: lazy(() => import("@/views/nodes/NodePage")) },
  { pattern: "/applications", component: lazy(() => import("@/views/applications/ApplicationsPage")) },
  { pattern: "/applications/:namespace", component: lazy(() => import("@/views/applications/ApplicationPage")) },
  {
    pattern: "/applications/:namespace/:service/replicas/:replica/:tab?",
    component: lazy(() => import("@/views/applications/ReplicaPage")),
  },
  {
    pattern: "/applications/:namespace/:service/:tab?",
    component: lazy(() => import("@/views/applications/ServicePage")),
  },
  { pattern: "/deploy", component: lazy(() => import("@/views/deploy/DeployPage")) },
  { pattern: "/images", component: lazy(() => import("@/views/lists/ImagesPage")) },
  { pattern: "/volumes", component: lazy(() => import("@/views/lists/VolumesPage")) },
  { pattern: "/routes", component: lazy(() => import("@/views/lists/RoutesPage")) },
  { pattern: "/configs", component: lazy(() => import("@/views/lists/ConfigsPage")) },
  { pattern: "/secrets", component: lazy(() => import("@/views/lists/SecretsPage")) },
  { pattern: "/users", component: lazy(() => import("@/views/lists/UsersPage")) },
  { pattern: "/audit", component: lazy(() => import("@/views/lists/AuditPage")) },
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
  { group: "", label: "Events", href: "/events", icon: Activity, permission: list("events") },
  { group: "", label: "Deploy", href: "/deploy", icon: Rocket, permission: { verb: "create", resource: "services" } },
  { group: "Resources", label: "Images", href: "/images", icon: Layers, permission: list("images") },
  { group: "Resources", label: "Volumes", href: "/volumes", icon: HardDrive, permission: list("volumes") },
  { group: "Resources", label: "Routes", href: "/routes", icon: Globe, permission: list("routes") },
  { group: "Resources", label: "Configs", href: "/configs", icon: FileCog, permission: list("configs") },
  { group: "Resources", label: "Secrets", href: "/secrets", icon: KeyRound, permission: list("secrets") },
  { group: "Access", label: "Users", href: "/users", icon: Users, permission: list("users") },
  { group: "Access", label: "Audit log", href: "/audit", icon: ScrollText, permission: list("audit") },
];
