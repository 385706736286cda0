// Reads all resources of a kind.

import { Resources, type Kind, type Resource } from "@proto/resources_pb";
import { call } from "./client";

/** Returns the resources of every page. An empty namespace selects all. */
export async function listResources(kind: Kind, namespace: string, signal: AbortSignal): Promise<Resource[]> {
  const resources: Resource[] = [];
  let pageToken = "";
  do {
    const page = await call(Resources.method.list, { kind, namespace, pageToken }, { signal });
    resources.push(...page.resources);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return resources;
}
