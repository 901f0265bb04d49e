// The side panel, with the details of the selected object.
import { Chips, Facts, Table, containersOf, link, loss, ms, prose, serviceLinks, unique } from "./common.js";
import { FlowDetails } from "./flows.js";
import { PolicyDetails, policyId } from "./policies.js";
import { html, useLayoutEffect, useRef } from "./preact.js";
import { POLL_INTERVAL_MS, get, usePoll } from "./state.js";

/** The routes that show the service map. All others show the overview. */
export const MAP_ROUTES = ["map", "flows", "policy"];

/** Describes the gossip, VXLAN and encrypted paths from this host to `node`. */
function path(state, node) {
  if (node.this) return "local";
  const sealed = state.status.encryption.peers.find((peer) => peer.node_id === node.id);
  const plain = node.vxlan && `VXLAN ${node.vxlan.state}, ${ms(node.vxlan.rtt_ms)}${loss(node.vxlan.loss_percent)}, path MTU ${node.vxlan.path_mtu}`;
  const isUsed = state.status.encryption.networks.length > 0;
  const encrypted = sealed && isUsed && `encrypted networks: ${sealed.fault ?? sealed.path}, ${ms(sealed.rtt_ms)}${loss(node.encrypted_loss_percent)}`;
  return [`agent ${node.state}, ${ms(node.rtt_ms)}`, plain, encrypted].filter(Boolean).map((line) => html`<div>${line}</div>`);
}

/** The DNS answer that containers on `network` receive for `name`. */
function Answers({ name, network }) {
  const read = () => get(`/v1/resolve?${new URLSearchParams({ name, network })}`)
    .then(({ answers }) => answers.map(({ address }) => address).join(", "), (error) => (error.status === 404 ? "none" : Promise.reject(error)));
  const { value, fault } = usePoll(read, POLL_INTERVAL_MS);
  return value ?? prose(fault ?? "…");
}

/** The ports that `weft ps` shows for a container's `endpoints`. Each port leads to only one of them. */
function portsOf(endpoints) {
  if (endpoints.some(({ ports }) => !ports)) return "…";
  const texts = unique(endpoints.flatMap(({ ports }) => ports.texts));
  if (endpoints.some(({ ports }) => !ports.own)) texts.push("its own are unknown, because its host does not respond");
  return texts.join(", ") || "none";
}

function ContainerDetails({ state, selected: { endpoints } }) {
  const [first] = endpoints;
  if (first.pid) return html`<${Facts} rows=${[["State", first.state], ["Network", first.network], ["Host", first.node], ["Process", String(first.pid)]]} />`;

  const node = state.nodes.find((node) => node.id === first.node_id);
  const labels = unique(endpoints.flatMap(({ labels = {} }) => Object.entries(labels).map(([key, value]) => `${key}=${value}`)));
  return html`<${Facts} rows=${[
    ["Host", html`<a href=${link("host", first.node_id)}>${first.node}</a>`],
    ["Project", first.project],
    ["Ports", portsOf(endpoints)],
    ["Path", node && path(state, node)],
  ]} />
  ${endpoints.map((endpoint) => html`<${EndpointDetails} key=${`${endpoint.container}/${endpoint.network}`} endpoint=${endpoint} />`)}
  <${Facts} rows=${[["Labels", labels.map((label) => html`<div><code>${label}</code></div>`)]]} />`;
}

function EndpointDetails({ endpoint }) {
  const backend = endpoint.backends.find((backend) => backend.state !== "ready");
  return html`<section aria-label=${`On ${endpoint.network}`}>
    <h2>On <a href=${link("network", endpoint.network_id)}>${endpoint.network}</a></h2>
    <${Facts} rows=${[
      ["State", endpoint.state],
      ["As a backend", backend && [backend.state, backend.reason].filter(Boolean).join(": ")],
      ["Addresses", endpoint.addresses.join(", ")],
      ["MAC", endpoint.mac],
      ["Aliases", endpoint.aliases.join(", ")],
      ["Service", serviceLinks([endpoint])],
      ["DNS answer", html`<${Answers} name=${endpoint.name} network=${endpoint.network} />`],
    ]} />
  </section>`;
}

function ServiceDetails({ selected: service }) {
  return html`<${Facts} rows=${[
    ["Network", html`<a href=${link("network", service.network_id)}>${service.network}</a>`],
    [service.projects.length > 1 ? "Projects" : "Project", service.projects.join(", ")],
    ["DNS answer", html`<${Answers} name=${service.name} network=${service.network} />`],
    ["Ports", service.ports.map(({ text }) => text).join(", ")],
    ["Published ports", service.published.map(({ text, here }) => html`<div>${text} <small>(on this host: ${prose(here)})</small></div>`)],
  ]} />
  <${Table} title="Backends" kind="wrapped" headings=${["Name", "Host", "State"]}
    rows=${service.backends} row=${(backend) => html`<tr>
      <td><a href=${link("container", `${backend.node_id}/${backend.name}`)}>${backend.name}</a></td>
      <td>${backend.node}</td>
      <td class=${backend.can_serve ? "good" : "bad"}>${backend.state}${backend.reason ? `: ${backend.reason}` : ""}</td>
    </tr>`} />`;
}

function HostDetails({ state, selected: node }) {
  const endpoints = state.endpoints.filter((endpoint) => endpoint.node_id === node.id);
  return html`<${Facts} rows=${[
    ["State", node.shown],
    ["Address", node.address],
    ["VTEP", node.vtep],
    ["Path", path(state, node)],
    ["Underlay MTU", `${node.underlay_mtu} bytes`],
    ["Version", node.version],
    ["Containers", String(containersOf(endpoints).length)],
  ]} />
  <${Chips} endpoints=${endpoints} />`;
}

function NetworkDetails({ state, selected: network }) {
  return html`<${Facts} rows=${[
    ["State", network.state],
    ["ID", network.id],
    ["Gateways", (network.pools ?? []).map((pool) => pool.gateway).join(", ")],
    ["VNI", network.vni && String(network.vni)],
    ["MTU", network.mtu && `${network.mtu} bytes`],
    ["Internal", network.internal ? "yes" : "no"],
    ["Free addresses on this host", network.addresses.map((space) => html`<div>${space.free} of ${space.owned} ${space.family}</div>`)],
  ]} />
  <${Chips} endpoints=${state.endpoints.filter((endpoint) => endpoint.network_id === network.id)} />`;
}

const DETAILS = { container: ContainerDetails, service: ServiceDetails, host: HostDetails, network: NetworkDetails, flows: FlowDetails, policy: PolicyDetails };

export const hasDetails = ({ kind, id }) => Object.hasOwn(DETAILS, kind) && Boolean(id);

/** Returns the object that a route selects, unless it has gone. */
function find(state, traffic, { kind, id }) {
  switch (kind) {
    case "container": {
      const endpoints = state.endpoints.filter(({ container }) => container === id);
      return endpoints.length ? { endpoints } : undefined;
    }
    case "service": return state.services.find((service) => `${service.network}/${service.name}` === id);
    case "host": return state.nodes.find((node) => node.id === id);
    case "network": return state.networks.find((network) => (network.id ?? network.name) === id);
    case "flows": return traffic?.nodes.get(id);
    case "policy": return traffic?.policies.find((policy) => policyId(policy) === id);
  }
}

/** Returns the name and the kind of the selected object. */
function title({ kind, id }, selected) {
  if (kind !== "flows") return [selected?.name ?? id.split("/").pop(), kind];
  const [, node, ...label] = id.split("/");
  return [label.join("/"), node];
}

/** The side panel. It takes the keyboard focus, and returns it to `opener` when Escape or the link to `home` closes it. */
export function Details({ state, traffic, at, home, opener }) {
  const panel = useRef();
  useLayoutEffect(() => {
    panel.current.focus({ preventScroll: true });
    // A selection shortens the map, which can leave it above the visible part of the page.
    if (MAP_ROUTES.includes(at.kind)) document.querySelector(".map")?.scrollIntoView();
  }, [at.kind, at.id]);
  useLayoutEffect(() => {
    const close = (event) => event.key === "Escape" && event.target.type !== "search" && location.assign(home);
    addEventListener("keydown", close);
    return () => removeEventListener("keydown", close);
  }, [home]);
  // Wait for the end of the render, which can move the opener and would take the focus from it.
  useLayoutEffect(() => () => queueMicrotask(() => document.activeElement === document.body && opener.current?.focus()), []);
  const Kind = DETAILS[at.kind];
  const selected = find(state, traffic, at);
  // Keep the name of an object that has gone, because the route may have only its ID.
  const last = useRef();
  if (selected) last.current = { id: at.id, selected };
  const [name, kind] = title(at, last.current?.id === at.id ? last.current.selected : undefined);
  const isLoading = MAP_ROUTES.includes(at.kind) && !traffic;
  const absence = kind === "container" ? "has stopped, or has left its networks" : "no longer exists";
  return html`<aside aria-label="Details" tabindex="-1" ref=${panel}>
    <h2><span>${name} <small>${kind}</small></span><a href=${home}>Close</a></h2>
    ${selected
      ? html`<${Kind} key=${at.id} state=${state} traffic=${traffic} selected=${selected} />`
      : html`<p class="soft">${isLoading ? "Loading…" : `This ${kind} ${absence}.`}</p>`}
  </aside>`;
}
