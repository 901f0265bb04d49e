// The `weft dashboard` page: a read-only view of the agent's API.
import { Chips, Table, containersOf, duration, hue, link, loss, ms, plural, prose, tint, unique } from "./common.js";
import { Details, MAP_ROUTES, hasDetails } from "./details.js";
import { ServiceMap, useTraffic } from "./flows.js";
import { html, render, useEffect, useRef, useState } from "./preact.js";
import { searchFor } from "./search.js";
import { useCluster } from "./state.js";

const nodeClass = (state) => ({ alive: "good", drained: "warn", left: "soft" })[state] ?? "bad";

/** Lists the first few of `nodes`. */
const names = (nodes) => nodes.slice(0, 5).join(", ") + (nodes.length > 5 ? ` and ${plural(nodes.length - 5, "other host")}` : "");

/** Parses the URL fragment, which is empty, `#/map` or `#/kind/id`. */
function route() {
  try {
    const [kind, ...id] = location.hash.replace(/^#\/?/, "").split("/").map(decodeURIComponent);
    return { kind, id: id.join("/") };
  } catch {
    return { kind: "", id: "" };
  }
}

function size(bytes) {
  if (bytes === undefined) return "";
  const units = ["B", "kB", "MB", "GB"];
  const at = Math.min(units.length - 1, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${(bytes / 1000 ** at).toFixed(at ? 1 : 0)} ${units[at]}/s`;
}

/** Renders the number of ready backends out of the total. */
function health(service) {
  const ready = service.backends.filter((backend) => backend.can_serve).length;
  const all = service.backends.length;
  if (!all) return html`<span class="bad">no backends</span>`;
  return html`<span class=${ready === all ? "good" : ready ? "warn" : "bad"}>${ready} of ${all} ready</span>`;
}

function Problem({ severity, nodes, problem }) {
  return html`<p><strong class=${severity === "error" ? "bad" : "warn"}>${severity}</strong> on ${names(nodes)}: ${prose(problem)}</p>`;
}

function Consequences({ consequences }) {
  return consequences.length > 0 && html`<div class="consequences">
    <p>As a result:</p>
    <ul>
      ${consequences.map((finding) => html`<li>
        <${Problem} ...${finding} />
        ${finding.shows_remedy && html`<p class="soft">${prose(finding.remedy)}</p>`}
      </li>`)}
    </ul>
  </div>`;
}

function Findings({ findings, unknown_nodes: unknown }) {
  if (!findings.length && !unknown.length) return null;
  const reasons = [...new Set(unknown.map((one) => one.reason))];
  return html`<section aria-label="Findings">
    <ul class="findings">
      ${findings.map((finding) => html`<li class=${finding.severity}>
        <${Problem} ...${finding} />
        <p class="soft">${prose(finding.remedy)}</p>
        <${Consequences} ...${finding} />
      </li>`)}
      ${reasons.map((reason) => html`<li>
        <p>The findings of ${names(unknown.filter((one) => one.reason === reason).map((one) => one.node))} are unknown: ${prose(reason)}</p>
      </li>`)}
    </ul>
  </section>`;
}

function Notes({ notes }) {
  return notes.length > 0 && html`<section aria-label="Notes">
    <ul class="findings">
      ${notes.map((note) => html`<li class="note">
        <p><strong class="soft">note</strong>${note.nodes.length > 0 && ` on ${names(note.nodes)}`}: ${prose(note.text)}</p>
        <p class="soft">${prose(note.remedy)}</p>
      </li>`)}
    </ul>
  </section>`;
}

/** Buttons that select one of `names`, or none. The selection stays listed after its last container has exited. */
function Filter({ kind, names, style, value, setValue }) {
  return html`<div role="group" aria-label=${`Filter by ${kind}`}>
    <span class="soft">${kind}</span>
    <div class="chips">${unique([...names, value]).filter(Boolean).map((name) => html`<button key=${name} class="chip" style=${style(name)}
      aria-pressed=${value === name} onClick=${() => setValue(value === name ? undefined : name)}>${name}</button>`)}</div>
  </div>`;
}

/** Returns the objects that the filters and the search leave on the overview. */
function select(state, { network, project, search }) {
  const isOnNetwork = (object) => !network || object.network === network;
  const endpoints = state.endpoints.filter((endpoint) => isOnNetwork(endpoint) && (!project || endpoint.project === project) && search.container(endpoint));
  const byNode = Map.groupBy(endpoints, (endpoint) => endpoint.node_id);
  return {
    hosts: state.nodes.map((node) => ({ node, own: byNode.get(node.id) ?? [] })).filter(({ node, own }) => own.length || search.host(node)),
    members: state.members.filter(search.host),
    services: state.services.filter((service) => isOnNetwork(service) && (!project || service.projects.includes(project)) && search.service(service)),
    networks: state.networks.filter(search.network),
  };
}

function Overview({ state, ...filters }) {
  const shown = select(state, filters);
  if (Object.values(shown).every((objects) => !objects.length)) return html`<p class="soft" role="status">Nothing matches “${filters.search.text}”.</p>`;
  return html`<${Hosts} ...${shown} /><${Services} state=${state} ...${shown} /><${Networks} ...${shown} />`;
}

function Hosts({ hosts, members }) {
  if (!hosts.length && !members.length) return null;
  return html`<section aria-label="Hosts">
    <h2>Hosts</h2>
    <div class="hosts">
      ${hosts.map(({ node, own }) => html`<article class=${`host ${node.state}`}>
        <h3><a href=${link("host", node.id)}>${node.name}</a><small class=${nodeClass(node.shown)}>${node.shown}</small></h3>
        <p class="soft">${node.address.replace(/:\d+$/, "")}${node.this ? ", this host" : node.rtt_ms ? `, RTT ${ms(node.rtt_ms)}${node.relayed ? " via relay" : ""}${loss(node.loss_percent)}` : ""}</p>
        ${node.vxlan?.state.startsWith("not") && html`<p class="bad">VXLAN ${node.vxlan.state}</p>`}
        <${Chips} endpoints=${own} limit=${60} />
      </article>`)}
      ${members.map((member) => html`<article class="host">
        <h3>${member.name}<small class="bad">${member.state}</small></h3>
      </article>`)}
    </div>
  </section>`;
}

function Services({ state, services }) {
  const hasProjects = state.projects.length > 0;
  const headings = ["Name", hasProjects && "Project", "Network", "VIP", "Published ports", "Backends", ">Traffic"].filter(Boolean);
  return html`<${Table} title="Services" kind="cards" headings=${headings} rows=${services} row=${(service) => html`<tr>
    <td class="name"><a href=${link("service", `${service.network}/${service.name}`)}>${service.name}</a></td>
    ${hasProjects && html`<td class="list">${service.projects.join(", ") || null}</td>`}
    <td class="network">${service.network}</td>
    <td class=${service.vips.length ? "list" : "none"}>${service.vips.join(", ") || "none"}</td>
    <td class="list">${service.published.map(({ text }) => text).join(", ") || null}</td>
    <td class="health">${health(service)}</td>
    <td class="number">${size(service.rate) || null}</td>
  </tr>`} />`;
}

function Networks({ networks }) {
  return html`<${Table} title="Networks" kind="cards" headings=${["Name", "Subnets", "Transport", ">MTU", ">Containers"]}
    rows=${networks} row=${(network) => html`<tr>
      <td class="name"><a href=${link("network", network.id ?? network.name)}>${network.name}</a></td>
      <td class="list">${(network.pools ?? []).map((pool) => pool.subnet).join(", ")}</td>
      <td>${network.encrypted ? "encrypted" : (network.driver ?? "overlay") === "overlay" ? "VXLAN" : network.driver}</td>
      <td class="number" data-unit="MTU">${network.mtu || null}</td>
      <td class="number count" data-unit=${network.endpoints.length === 1 ? "container" : "containers"}>${network.endpoints.length}</td>
    </tr>`} />`;
}

function Summary({ hosts }) {
  if (!hosts) return html`<span class="soft">Checking the hosts…</span>`;
  const findings = hosts.findings.flatMap((finding) => [finding, ...finding.consequences]);
  const hasError = findings.some(({ severity }) => severity === "error");
  return html`<strong class=${hasError ? "bad" : findings.length || hosts.unknown_nodes.length ? "warn" : "good"}>${hosts.headline}</strong>`;
}

function App() {
  const { state, hosts, fault, age } = useCluster();
  const [at, setAt] = useState(route());
  const [search, setSearch] = useState("");
  const [network, setNetwork] = useState();
  const [project, setProject] = useState();
  const opener = useRef();
  const isMap = MAP_ROUTES.includes(at.kind);
  const traffic = useTraffic(state, isMap);
  useEffect(() => {
    const moved = () => {
      if (!document.activeElement.closest("aside")) opener.current = document.activeElement;
      setAt(route());
    };
    addEventListener("hashchange", moved);
    return () => removeEventListener("hashchange", moved);
  }, []);

  if (!state) return html`<main><p role="status">${fault ? prose(`Cannot read the cluster: ${fault}`) : "Loading…"}</p></main>`;
  const open = hasDetails(at);
  const containers = containersOf(state.endpoints);
  const { status } = state;
  const hasNetworks = state.networks.length > 1 || network;
  const hasProjects = state.projects.length + state.endpoints.some((endpoint) => !endpoint.project) > 1 || project;
  const filters = { network, project, search: searchFor(search) };
  const staleness = age >= 0 ? `This data is ${duration(age)} old` : "Cannot check the hosts";
  return html`
    <header>
      <h1><a href="#/">weft</a></h1>
      <nav aria-label="Views">
        <a href="#/" aria-current=${isMap ? undefined : "page"}>Overview</a>
        <a href="#/map" aria-current=${isMap ? "page" : undefined}>Service map</a>
      </nav>
      <span role="status">${fault ? html`<strong class="bad">${staleness}: ${prose(fault)}</strong>` : html`<${Summary} hosts=${hosts} />`}</span>
      <span class="soft">${plural(state.nodes.length, "host")}, ${plural(containers.length, "container")}, as seen by ${status.node.name}</span>
      <input type="search" placeholder="Search by name, address, port or label" aria-label="Search" value=${search} onInput=${(event) => setSearch(event.target.value)} />
    </header>
    <main class=${`${open ? "split" : ""} ${fault ? "stale" : ""}`}>
      <div>
        ${hosts && html`<${Findings} ...${hosts} /><${Notes} ...${hosts} />`}
        ${(hasNetworks || hasProjects) && html`<section class="scopes" aria-label="Filters">
          ${hasNetworks && html`<${Filter} kind="network" names=${state.networks.filter((each) => each.endpoints.length).map(({ name }) => name)}
            style=${(name) => `--hue:${hue(name)}`} value=${network} setValue=${setNetwork} />`}
          ${hasProjects && html`<${Filter} kind="project" names=${state.projects} style=${tint} value=${project} setValue=${setProject} />`}
        </section>`}
        ${isMap
          ? html`<${ServiceMap} state=${state} traffic=${traffic} at=${at} ...${filters} />`
          : html`<${Overview} state=${state} ...${filters} />`}
      </div>
      ${open && html`<${Details} state=${state} traffic=${traffic} at=${at} home=${isMap ? "#/map" : "#/"} opener=${opener} />`}
    </main>`;
}

render(html`<${App} />`, document.getElementById("app"));
