// The service map's view: the verdict filter, a map for each network, the flows and the policies.
import { Chips, Facts, Table, compare, duration, hue, link, plural, prose, serviceLinks, sum, tint, unique } from "./common.js";
import { LOOKUP, VERDICTS, graphOf, severity } from "./dependencies.js";
import { Drawing, isDrawn, stateOf } from "./map.js";
import { Policies, PolicyLink, policyId } from "./policies.js";
import { html, useMemo, useState } from "./preact.js";
import { get, usePoll } from "./state.js";

/** Longer than the page's interval, because each request reads from every host. */
const POLL_INTERVAL_MS = 5000;
const PERIOD_SECONDS = 3600;
const MAX_CHIPS = 30;

/** Polls the flows and policies while `isShown`. After a failure, it returns the last ones with an `error`. */
export function useTraffic(state, isShown) {
  const read = () => Promise.all([get(`/v1/flows?since=${PERIOD_SECONDS}`), get("/policies.json")]);
  const { value, fault: error } = usePoll(read, isShown ? POLL_INTERVAL_MS : undefined);
  return useMemo(() => {
    if (!isShown || !state || !(value || error)) return undefined;
    const [report, policies] = value ?? [{}, []];
    return { report, policies, error, ...graphOf(report, state) };
  }, [isShown, value, error, state]);
}

const Verdict = ({ verdict }) => html`<span class=${`badge ${verdict}`}>${verdict}</span>`;
const NodeLink = ({ node }) => html`<a href=${link("flows", node.id)}>${node.label}</a>`;
const portText = ({ port }) => (port === LOOKUP ? "DNS query" : port);
const lastSeen = (seconds) => (seconds < 5 ? "now" : `${duration(seconds)} ago`);

/** Buttons that filter by verdict. They are also the map's legend. */
function VerdictFilter({ dependencies, verdict, setVerdict }) {
  const button = (value, text, count) => html`<button aria-pressed=${verdict === value} onClick=${() => setVerdict(verdict === value ? undefined : value)}>
    ${value && html`<i class=${value} />`}${text} <span class="soft">${count}</span>
  </button>`;
  return html`<div class="filter" role="group" aria-label="Filter by verdict">
    ${button(undefined, "All", dependencies.length)}
    ${[...VERDICTS].reverse().map((one) => button(one, one[0].toUpperCase() + one.slice(1), dependencies.filter(({ verdict }) => verdict === one).length))}
  </div>`;
}

/** A link to a service that has no box, with its state unless all of its containers are ready. */
function ServiceChip({ node }) {
  const [state, style] = stateOf(node);
  return html`<li><a class="chip" style=${node.project && tint(node.project)} href=${link("flows", node.id)}>
    ${node.label}${style && html` <small class=${style}>${state}</small>`}
  </a></li>`;
}

/** `idle` are the services that have no arrow, and `selected` is the ID of the selected box. */
function NetworkMap({ network, dependencies, idle, isRecorded, isFiltered, selected }) {
  const drawn = useMemo(() => dependencies.filter(isDrawn), [dependencies]);
  const undrawn = dependencies.length - drawn.length;
  return html`<figure class="map">
    <figcaption><span class="chip" style=${`--hue:${hue(network)}`}>${network}</span></figcaption>
    ${drawn.length > 0 && html`<${Drawing} network=${network} dependencies=${drawn} selected=${selected} />`}
    ${!isRecorded && html`<p class="soft">This network has no policy, so it records no flows. To record them without blocking any, run <code>weft policy deny ${network} --audit</code></p>`}
    ${isRecorded && !isFiltered && !dependencies.length && html`<p class="soft">No flows yet. They appear here a few seconds after a container connects.</p>`}
    ${undrawn > 0 && html`<p class="soft">Not drawn: ${plural(undrawn, "flow")} with an address that no container has. See the table below.</p>`}
    ${idle.length > 0 && html`<ul class="chips"><li class="soft">${isRecorded && !isFiltered ? "Without flows:" : "Services:"}</li>
      ${idle.slice(0, MAX_CHIPS).map((node) => html`<${ServiceChip} node=${node} />`)}
      ${idle.length > MAX_CHIPS && html`<li class="soft">and ${idle.length - MAX_CHIPS} more</li>`}
    </ul>`}
  </figure>`;
}

/** The counts give way to the side panel, which lists them by container. */
function FlowTable({ dependencies, hasNetworks, hasCounts }) {
  const headings = ["Verdict", "Source", "Destination", "Port", hasNetworks && "Network", "Policy", hasCounts && ">Total attempts", hasCounts && ">Open", ">Last seen"].filter(Boolean);
  return html`<${Table} title="Flows" kind="cards" headings=${headings} rows=${dependencies} row=${(one) => html`<tr key=${one.id}>
    <td class="verdict"><${Verdict} ...${one} /></td>
    <td class="from"><${NodeLink} node=${one.from} /></td>
    <td class="to"><${NodeLink} node=${one.to} /></td>
    <td>${portText(one)}</td>
    ${hasNetworks && html`<td>${one.network}</td>`}
    <td class="policy">${one.policies.map((name) => html`<${PolicyLink} network=${one.network} name=${name} />`)}</td>
    ${hasCounts && html`<td class="number" data-unit=${one.count === 1 ? "attempt" : "attempts"}>${one.count.toLocaleString("en")}</td>
      <td class="number" data-unit="open">${one.open || null}</td>`}
    <td class="number">${lastSeen(one.idle)}</td>
  </tr>`} />`;
}

/** `at` is the route, which can select a box or a policy. */
export function ServiceMap({ state, traffic, at, network, project, search }) {
  const [verdict, setVerdict] = useState();
  const isInProject = (node) => !project || node.project === project;
  const shown = useMemo(() => {
    if (!traffic) return undefined;
    const isSelected = (one) => {
      if (at.kind === "flows") return one.from.id === at.id || one.to.id === at.id;
      return at.kind !== "policy" || one.policies.some((name) => policyId({ network: one.network, name }) === at.id);
    };
    const isInScope = (one) => (!network || one.network === network) && [one.from, one.to].some(isInProject);
    const select = (all) => all.filter((one) => isInScope(one) && isSelected(one) && (!search.text || search.dependency(one)));
    const found = select(traffic.dependencies);
    const dependencies = found.filter((one) => !verdict || one.verdict === verdict);
    return { found, dependencies, byNetwork: Map.groupBy([...dependencies, ...(verdict ? [] : select(traffic.published))], (one) => one.network) };
  }, [traffic, at.kind, at.id, network, project, search.text, verdict]);
  if (!shown) return html`<p class="soft">Loading the flows…</p>`;

  const { error, report: { recorded = [], gaps = [], observed_seconds: observed } } = traffic;
  const isFiltered = Boolean(verdict || search.text || at.id);
  // Services without an arrow are listed. So are those that the search finds, unless it has found one of their arrows.
  const linked = new Set([...shown.byNetwork.values()].flat().filter(isDrawn).flatMap(({ from, to }) => [from, to]));
  const listed = verdict || at.id ? [] : [...traffic.nodes.values()].filter((node) => !linked.has(node) && isInProject(node) && node.endpoints.some(search.container));
  const idle = Map.groupBy(listed.sort((a, b) => compare(a.project ?? "", b.project ?? "") || compare(a.id, b.id)), (node) => node.network);
  const networks = unique([...shown.byNetwork.keys(), ...(isFiltered || project ? [] : recorded), ...idle.keys()])
    .filter((name) => !network || name === network)
    .sort((a, b) => recorded.includes(b) - recorded.includes(a) || compare(a, b));
  const used = new Set(shown.dependencies.flatMap(({ network, policies }) => policies.map((name) => policyId({ network, name }))));
  const isListed = (policy) => {
    if (at.kind === "policy") return policyId(policy) === at.id;
    if (verdict || at.id) return used.has(policyId(policy));
    const { projects } = policy;
    const isInScope = (!network || policy.network === network) && (!project || (projects.length ? projects.includes(project) : networks.includes(policy.network)));
    return used.has(policyId(policy)) || (isInScope && search.policy(policy));
  };
  const hasNetworks = !network && recorded.length > 1;
  const empty = isFiltered || project
    ? "No flows match."
    : state.networks.length ? "No containers are attached yet." : html`There are no networks yet. To create one, run <code>weft network create NAME</code>.`;
  return html`<section aria-label="Service map">
      <div class="toolbar">
        <h2>Service map</h2>
        ${observed !== undefined && html`<span class="soft">Seen in the last hour, under the current policies</span>`}
        ${recorded.length > 0 && html`<${VerdictFilter} dependencies=${shown.found} verdict=${verdict} setVerdict=${setVerdict} />`}
      </div>
      ${error && html`<p class="notice bad" role="alert">Cannot read the flows: ${prose(error)}</p>`}
      ${gaps.map((gap) => html`<p class="notice warn">${prose(gap.message)}</p>`)}
      ${observed < PERIOD_SECONDS && html`<p class="notice soft">Flows may be missing, because a network or host has recorded for only ${duration(observed)} of that hour.</p>`}
      ${traffic.report.flows && networks.map((name) => html`<${NetworkMap} key=${name} network=${name} dependencies=${shown.byNetwork.get(name) ?? []}
        idle=${idle.get(name) ?? []} isRecorded=${recorded.includes(name)} isFiltered=${isFiltered} selected=${at.id} />`)}
      ${!networks.length && !error && html`<p class="map empty soft">${empty}</p>`}
    </section>
    <${FlowTable} dependencies=${shown.dependencies} hasNetworks=${hasNetworks} hasCounts=${!at.id} />
    <${Policies} policies=${traffic.policies.filter(isListed)} hasNetworks=${hasNetworks} />`;
}

/** The containers, published ports and flows of one box. Its flows are listed by container. */
export function FlowDetails({ traffic, selected: node }) {
  const name = (end, { endpoints, label }) => {
    const running = endpoints.find(({ id }) => id === end?.endpoint);
    return running ? html`<a href=${link("container", running.container)} title=${end.address}>${end.name}</a>` : (end?.name ?? end?.address ?? label);
  };
  const table = (title, side) => {
    const flows = traffic.dependencies.filter((one) => one[side] === node).flatMap(({ flows }) => flows);
    const key = ({ source, destination, to, port, verdict }) => [source.name ?? source.address, destination?.name ?? destination?.address, to.id, port, verdict].join(" ");
    const rows = [...Map.groupBy(flows, key)].sort(([a, [first]], [b, [second]]) => severity(first) - severity(second) || compare(a, b));
    return html`<${Table} title=${title} headings=${["Flow", "Verdict", ">Total attempts"]} rows=${rows} row=${([, own]) => {
      const [flow] = own;
      const earlier = unique(own.map(({ recorded }) => recorded)).filter((verdict) => verdict && verdict !== flow.verdict);
      const notes = [portText(flow), flow.destination && flow.domain, earlier.length && `was ${earlier.join(" and ")}`];
      return html`<tr>
        <td class="ends"><span>${name(flow.source, flow.from)}</span> <span>→ ${name(flow.destination, flow.to)}</span><br />
          <small>${notes.filter(Boolean).join(", ")}</small>
          ${flow.remedy && html`<p class="remedy">${prose(flow.remedy)}</p>`}</td>
        <td><${Verdict} ...${flow} /></td>
        <td class="number">${sum(own.map(({ count }) => count)).toLocaleString("en")}</td>
      </tr>`;
    }} />`;
  };
  const published = traffic.published.filter(({ from, to }) => from === node || to === node);
  return html`<div class="flows">
    ${node.endpoints.length > 0 && html`<${Facts} rows=${[
      ["Service", serviceLinks(node.endpoints)],
      ["Containers", html`<${Chips} endpoints=${node.endpoints} hasHost />`],
    ]} />`}
    <${Table} title="Published ports" kind="wrapped" headings=${["Service", "Port"]} rows=${published} row=${({ to, publications }) => html`<tr>
      <td>${to.label}</td><td>${unique(publications.map(({ text }) => text)).join(", ")}</td>
    </tr>`} />
    ${table("Incoming", "to")}${table("Outgoing", "from")}
  </div>`;
}
