// Turns the agent's flows, which are between addresses, into dependencies between services.
import { compare, sum, unique } from "./common.js";

/** The verdicts of flows, most severe first. */
export const VERDICTS = ["denied", "audited", "allowed"];
/** The port of a refused DNS query, which precedes any connection. */
export const LOOKUP = "DNS";

export const severity = ({ verdict }) => [...VERDICTS, "published"].indexOf(verdict);

/**
 * Returns the nodes that have containers, the dependencies between nodes and the published ports.
 *
 * A node is a service with all its replicas, a domain, an address or a network's ingress. A
 * dependency is the traffic from one node to one port of another, and has exactly one verdict.
 */
export function graphOf({ flows = [], refused_names: refused = [] }, state) {
  const nodes = new Map();
  const node = (network, kind, label, { project, service } = {}) => {
    const id = `${network}/${kind}/${label}`;
    if (!nodes.has(id)) nodes.set(id, { id, network, kind, label, project, service, endpoints: [], unready: 0, down: 0 });
    return nodes.get(id);
  };
  const running = placeEndpoints(state, node);
  const endOf = (flow, side) => {
    const end = flow[side];
    if (end.kind === "container") return running.get(end.endpoint) ?? node(flow.network, "service", end.qualified_name ?? end.name ?? end.address, end);
    if (side === "destination" && flow.domain) return node(flow.network, "domain", flow.domain);
    return node(flow.network, end.kind === "external" ? "address" : "unknown", end.address);
  };
  const read = (flow, to, port) => ({
    ...flow,
    from: endOf(flow, "source"),
    to,
    port,
    number: flow.port,
    // A flow whose containers are unknown has only the verdict that its host recorded.
    isCurrent: Boolean(flow.current_verdict),
    recorded: flow.verdict,
    verdict: flow.current_verdict ?? flow.verdict ?? "denied",
    policy: flow.current_verdict ? flow.current_policy : flow.policy,
    isRunning: [flow.source, flow.destination].every((end) => end?.kind !== "container" || running.has(end.endpoint)),
  });
  const pair = ({ from, to }) => `${from.id} ${to.id}`;
  const connections = flows.map((flow) => read(flow, endOf(flow, "destination"), flow.port === undefined ? flow.protocol : `${flow.port}/${flow.protocol}`));
  // Once a refused name is allowed, the connections to it replace the query.
  const connected = new Set(connections.map(pair));
  const lookups = refused
    .map((query) => read(query, node(query.network, "domain", query.domain), LOOKUP))
    .filter((query) => query.verdict === "denied" || !connected.has(pair(query)));
  const dependencies = [...Map.groupBy([...connections, ...lookups], (flow) => `${pair(flow)} ${flow.port}`)].map(dependency);
  dependencies.sort((a, b) => severity(a) - severity(b) || compare(a.id, b.id));
  return { dependencies, published: publishedPorts(state, running, nodes, node), nodes };
}

/** Adds each endpoint to the node of its service. Returns the nodes by endpoint ID. */
function placeEndpoints({ endpoints, nodes: hosts }, node) {
  const lostHosts = new Set(hosts.filter(({ state }) => state !== "alive").map(({ id }) => id));
  const placed = new Map();
  for (const endpoint of endpoints.filter(({ id }) => id)) {
    const own = node(endpoint.network, "service", endpoint.qualified_name ?? endpoint.name, endpoint);
    own.endpoints.push(endpoint);
    if (endpoint.state !== "up" || endpoint.backends.some((backend) => !backend.can_serve)) own.unready++;
    if (!endpoint.reachable && lostHosts.has(endpoint.node_id)) own.down++;
    placed.set(endpoint.id, own);
  }
  return placed;
}

/** Merges the flows of one dependency. If the verdicts of its replicas differ, the most severe one wins. */
function dependency([id, flows]) {
  const deciding = flows.some((flow) => flow.isRunning) ? flows.filter((flow) => flow.isRunning) : flows;
  const byAge = [...deciding].sort((a, b) => a.idle_seconds - b.idle_seconds);
  const current = byAge.filter((flow, at) => flow.isCurrent || at === 0);
  const { from, to, port, network, verdict } = current.reduce((worst, flow) => (severity(flow) < severity(worst) ? flow : worst));
  return {
    id, from, to, port, network, verdict, flows,
    policies: unique(current.filter((flow) => flow.verdict === verdict && flow.policy).map((flow) => flow.policy)),
    count: sum(flows.map((flow) => flow.count)),
    open: sum(flows.map((flow) => flow.open ?? 0)),
    idle: flows.reduce((least, flow) => Math.min(least, flow.idle_seconds), Infinity),
  };
}

/** Formats published ports on the host, behind their address if they have one. */
const listener = ({ host_ip, port, count, protocol }) => `${host_ip?.replace(/.*:.*/, "[$&]").concat(":") ?? ""}${port}${count > 1 ? `-${port + count - 1}` : ""}/${protocol}`;
const isPublic = ({ host_ip: address }) => !address?.startsWith("127.") && address !== "::1";

/** Returns the ports that outside clients can reach, in the form of dependencies. Hosts record no flows for those clients. */
function publishedPorts({ services, endpoints }, running, nodes, node) {
  const ofServices = services.flatMap(({ network, name, projects, backends, published }) => {
    const ports = published.filter(isPublic);
    if (!ports.length) return [];
    const targets = unique(backends.map(({ id }) => running.get(id)).filter(Boolean));
    const exited = () => [...nodes.values()].find((other) => other.network === network && other.service === name);
    if (!targets.length) targets.push(exited() ?? node(network, "service", name, { project: projects[0] }));
    return targets.flatMap((to) => ports.map((port) => ({ ...port, to })));
  });
  const ofContainers = endpoints.flatMap(({ id, ports }) => (ports?.own ?? []).filter(isPublic).map((port) => ({ ...port, to: running.get(id) })));

  return [...Map.groupBy([...ofServices, ...ofContainers], (port) => `${port.to.id} ${listener(port)}`).values()].map((publications) => {
    const [{ to }] = publications;
    const from = node(to.network, "ingress", "Outside clients");
    return { from, to, port: listener(publications[0]), publications, network: to.network, verdict: "published", policies: [], flows: [], count: 0 };
  });
}
