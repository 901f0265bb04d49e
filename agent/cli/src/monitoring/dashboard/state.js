// Polls `weft dashboard`, and links the objects in its responses to each other.
import { compare, sum, unique } from "./common.js";
import { useEffect, useMemo, useState } from "./preact.js";

export const POLL_INTERVAL_MS = 2000;
/** These exceed the times for which the command waits for the agent, so a timeout is never the agent's fault. */
const CLUSTER_TIMEOUT_MS = 20_000;
const TIMEOUT_MS = 150_000;

/** Fetches JSON. An error's message names the cause: the command or the connection to it, the session, or the agent. */
export async function get(path, timeout = TIMEOUT_MS) {
  const lost = (error) => {
    const what = error.name === "TimeoutError" ? "does not respond" : "is not reachable";
    throw new Error(`\`weft dashboard\` ${what}; check that it is running, and so is any SSH tunnel to it`);
  };
  const response = await fetch(path, { signal: AbortSignal.timeout(timeout) }).catch(lost);
  if (response.status === 401) throw new Error("the session has expired; open the URL that `weft dashboard` has printed");

  const body = await response.json().catch(lost);
  if (!response.ok) throw Object.assign(new Error(body.error), { status: response.status });
  return body;
}

/**
 * Calls `read` with its last result every `interval` milliseconds, unless that is undefined. Returns the last
 * `value` that could be read. While reading fails, also returns the `fault`, and the value's `age` in seconds.
 */
export function usePoll(read, interval) {
  const [polled, setPolled] = useState({});
  useEffect(() => {
    let last = polled, timer, isStopped;
    const refresh = async () => {
      try {
        last = { value: await read(last.value), at: Date.now() };
      } catch (error) {
        last = { ...last, fault: error.message, age: (Date.now() - last.at) / 1000 };
      }
      if (isStopped) return;
      setPolled(last);
      timer = setTimeout(refresh, interval);
    };
    if (interval) refresh();
    return () => ((isStopped = true), clearTimeout(timer));
  }, [interval]);
  return polled;
}

/** Reads what each host is asked for, and adds each endpoint's bytes per second since the reading `before`. */
async function readHosts(before) {
  const at = Date.now();
  const hosts = await get("/hosts.json");
  const rates = Object.entries(hosts.bytes).map(([id, bytes]) => [id, ((bytes - before?.bytes[id]) * 1000) / (at - before?.at)]);
  return { ...hosts, at, rates: new Map(rates.filter(([, rate]) => rate >= 0)) };
}

/** Links each endpoint to its services, ports and container. `hosts` is undefined until they have reported. */
function join(cluster, hosts) {
  const services = cluster.services.map((service) => {
    const rates = service.backends.map(({ id }) => hosts?.rates.get(id));
    return { ...service, rate: rates.length && !rates.includes(undefined) ? sum(rates) : undefined };
  });
  services.sort((a, b) => compare(a.network, b.network) || compare(a.name, b.name));

  // An endpoint can back both its project's service and one that spans projects.
  const backends = Map.groupBy(services.flatMap((service) => service.backends.map((backend) => ({ ...backend, service }))), ({ id }) => id);
  const endpoints = cluster.endpoints.map((endpoint) => ({
    ...endpoint,
    // Unlike the endpoint's ID, this survives a restart and is the same on all networks.
    container: `${endpoint.node_id}/${endpoint.name}`,
    backends: backends.get(endpoint.id) ?? [],
    ports: hosts?.ports[endpoint.id],
  }));

  const projects = unique([...endpoints.map(({ project }) => project), ...services.flatMap(({ projects }) => projects)]);
  return { ...cluster, services, endpoints, projects: projects.filter(Boolean).sort(compare) };
}

/** Returns the last `state` and the last report of all `hosts`. While either is old, also returns the `fault` and the `age`. */
export function useCluster() {
  const cluster = usePoll(() => get("/cluster.json", CLUSTER_TIMEOUT_MS), POLL_INTERVAL_MS);
  // Large clusters ask their hosts less often.
  const hosts = usePoll(readHosts, cluster.value && Math.max(POLL_INTERVAL_MS, cluster.value.nodes.length * 50));
  const state = useMemo(() => cluster.value && join(cluster.value, hosts.value), [cluster.value, hosts.value]);

  const { fault, age } = cluster.fault ? cluster : hosts;
  return { state, hosts: hosts.value, fault, age };
}
