// The addresses of views, relative to `/ui`. Names are untrusted, so links are built only here.

import { useSearchParams } from "wouter";

const encode = encodeURIComponent;

function withQuery(path: string, parameters: Record<string, string | undefined>): string {
  const entries = Object.entries(parameters).filter((entry): entry is [string, string] => Boolean(entry[1]));
  return entries.length > 0 ? `${path}?${new URLSearchParams(entries)}` : path;
}

/** Builds the address of a view. */
export const paths = {
  node: (name: string) => `/nodes/${encode(name)}`,
  application: (namespace: string) => `/applications/${encode(namespace)}`,
  service: (namespace: string, service: string, tab?: string) =>
    `/applications/${encode(namespace)}/${encode(service)}${tab ? `/${tab}` : ""}`,
  revision: (namespace: string, service: string, to: number, from?: number): string =>
    withQuery(paths.service(namespace, service, "history"), { to: `${to}`, from: from?.toString() }),
  events: (namespace?: string, q?: string) => withQuery("/events", { namespace, q }),
  logSearch: (namespace: string, service?: string, q?: string) => withQuery("/logs", { namespace, service, q }),
  logContext: (namespace: string, replica: string, until: string) =>
    withQuery("/logs", { namespace, service: replica, until }),
  replica: (namespace: string, service: string, id: string, tab?: string): string =>
    paths.service(namespace, service, `replicas/${encode(id)}${tab ? `/${tab}` : ""}`),
  deletedVolumes: () => "/volumes?state=deleted",
  routes: (namespace: string, q: string) => withQuery("/routes", { namespace, q }),
  /** `type` is the API version and the resource, such as `apps/v1/deployments`. */
  objects: (type: string, namespace?: string) => withQuery("/objects", { type, namespace }),
  object: (type: string, namespace: string, name: string) => withQuery("/objects/yaml", { type, namespace, name }),
  deploy: (namespace?: string) => withQuery("/deploy", { namespace }),
};

/** Like `useState`, for a query parameter of the address. The value `fallback` is not written. A change returns to the first page. */
export function useParam(name: string, fallback = ""): [string, (value: string) => void] {
  const [parameters, setParameters] = useSearchParams();
  const set = (value: string) => {
    const next = new URLSearchParams(location.search);
    if (value === fallback) next.delete(name);
    else next.set(name, value);
    if (name !== "page") next.delete("page");
    setParameters(next, { replace: true });
  };
  return [parameters.get(name) ?? fallback, set];
}
