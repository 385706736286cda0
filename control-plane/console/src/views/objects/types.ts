// The types of Kubernetes objects, and how the address of a view names one.

import { Manifests, type ObjectType } from "@proto/manifests_pb";
import type { Permission } from "@/api/access";
import { useQuery } from "@/api/query";
import { useParam } from "@/paths";

/** Returns the value of the query parameter `type`, such as `apps/v1/deployments`. */
export const idOf = ({ apiVersion, resource }: Pick<ObjectType, "apiVersion" | "resource">) =>
  `${apiVersion}/${resource}`;

/** Returns the API group of a version. */
export const groupOf = (apiVersion: string) => apiVersion.split("/").at(-2) ?? "core";

/** New custom resources appear within this time. */
const TYPES_REFRESH_MS = 30_000;

/** Returns the type that the address selects, and all types. `type` is undefined until they are known. */
export function useObjectType() {
  const [id, select] = useParam("type", "apps/v1/deployments");
  const types = useQuery(Manifests.method.listObjectTypes, {}, { refreshMs: TYPES_REFRESH_MS });
  const split = id.lastIndexOf("/");
  const [apiVersion, resource] = [id.slice(0, split), id.slice(split + 1)];
  return { id, select, apiVersion, resource, types, type: types.data?.types.find((one) => idOf(one) === id) };
}

/** Returns a permission on the objects of a type. */
export function permissionOn(
  { apiVersion, resource }: Pick<ObjectType, "apiVersion" | "resource">,
  verb: string,
): Permission {
  return { verb, resource, apiGroup: groupOf(apiVersion) };
}
