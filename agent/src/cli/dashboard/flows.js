// The service map: the flows of `weft flows`, grouped by service.
import { Table, get, hue, link, plural } from "./common.js";
import { BOX_WIDTH, layout } from "./layout.js";
import { html, useEffect, useState } from "./preact.js";

/** Longer than the page's interval, because each request reads from every host. */
const POLL_INTERVAL_MS = 5000;
const MAX_LINKS = 30;
const MAX_ROWS = 200;
/** The CSS class of each verdict, most severe first. */
const VERDICTS = { denied: "bad", audited: "warn", allowed: "good" };

const severity = ({ verdict }) => Object.keys(VERDICTS).indexOf(verdict);
const byImportance = (a, b) => severity(a) - severity(b) || b.count - a.count;
const port = (flow) => (flow.port === undefined ? flow.protocol : `${flow.port}/${flow.protocol}`);
const shorten = (text, length) => (text.length > length ? `${text.slice(0, length - 8)}…${text.slice(-7)}` : text);

/** Polls the flow report. Returns `{ error }` after a failure. */
export function useFlows() {
  const [report, setReport] = useState();
  useEffect(() => {
    let timer;
    const refresh = async () => {
      setReport(await get("/v1/flows").catch((error) => ({ error: error.message })));
      timer = setTimeout(refresh, POLL_INTERVAL_MS);
    };
    refresh();
    return () => clearTimeout(timer);
  }, []);
  return report;
}

/** Returns the node that stands for one end of a flow. Replicas share a node, as do addresses without a name. */
function nodeOf(flow, side) {
  const { kind, service, name } = flow[side];
  const outside = side === "source" ? "External clients" : "External servers";
  const label = service ?? name ?? (kind === "external" ? outside : "Unknown addresses");
  const group = service ? "service" : name ? "container" : "address";
  return { id: `${flow.network}/${group}/${label}`, label, group };
}

/** Merges flows into one link for each pair of nodes and verdict. */
function linksOf(flows) {
  const [nodes, links] = [new Map(), new Map()];
  const intern = (map, id, fresh) => map.get(id) ?? map.set(id, fresh).get(id);
  for (const flow of flows) {
    const [from, to] = ["source", "destination"].map((side) => {
      const found = nodeOf(flow, side);
      const node = intern(nodes, found.id, { ...found, members: new Set() });
      node.members.add(flow[side].endpoint ?? flow[side].address);
      return node;
    });
    const { verdict } = flow;
    const id = `${from.id} ${to.id} ${verdict}`;
    const merged = intern(links, id, { id, from, to, verdict, count: 0, ports: new Set(), policies: new Set() });
    merged.count += flow.count;
    merged.ports.add(port(flow));
    if (flow.policy) merged.policies.add(flow.policy);
  }
  return [...links.values()];
}

function Link({ link: { from, to, verdict, count, ports, policies }, path, backwards, x, y }) {
  const [first, ...others] = ports;
  const back = backwards ? 1 : -1;
  const by = policies.size ? ` by ${[...policies].join(", ")}` : "";
  return html`<g class=${`link ${VERDICTS[verdict]}`}>
    <title>${`${from.label} to ${to.label}, ${[...ports].slice(0, 20).join(", ")}: ${count} ${verdict}${by}`}</title>
    <path d=${path} />
    <polygon points=${`${x},${y} ${x + 7 * back},${y - 4} ${x + 7 * back},${y + 4}`} />
    <text x=${x + 9 * back} y=${y - 4} text-anchor=${backwards ? "start" : "end"}>${others.length ? `${first} +${others.length}` : first}</text>
  </g>`;
}

/** A node. `inner` is the most severe link between its own members, which has no arrow. */
function Box({ node, x, y, height, inner, focused }) {
  const { size } = node.members;
  const members = node.group === "address" ? plural(size, "address", "addresses") : plural(size, "container");
  return html`<a class=${focused ? "box focused" : "box"} href=${focused ? "#/" : link("flows", node.id)}>
    <title>${node.label}</title>
    <rect x=${x} y=${y - height / 2} width=${BOX_WIDTH} height=${height} rx="6" class=${node.group} />
    <text x=${x + 9} y=${y - 3}>${shorten(node.label, 18)}</text>
    <text x=${x + 9} y=${y + 13} class="note soft">${members}</text>
    ${inner && html`<text x=${x + BOX_WIDTH - 7} y=${y + 14} text-anchor="end" class=${VERDICTS[inner.verdict]}>
      <title>${`${inner.count} ${inner.verdict} within ${node.label}`}</title>↻
    </text>`}
  </a>`;
}

function NetworkMap({ network, flows, focus }) {
  const all = linksOf(flows).sort(byImportance);
  const near = all.filter(({ from, to }) => from.id === focus || to.id === focus);
  // Sort by id, so that changing counts do not rearrange the map.
  const links = (near.length ? near : all).slice(0, MAX_LINKS).sort((a, b) => a.id.localeCompare(b.id));
  const nodes = [...new Set(links.flatMap(({ from, to }) => [from, to]))];
  const { width, height, boxes, routes } = layout(nodes, links.filter(({ from, to }) => from !== to));
  const hint = near.length ? ", for the selected box." : ", denied and busiest first. Search or select a box to see others.";
  const inner = (node) => all.find(({ from, to }) => from === node && to === node);
  return html`<figure class="map">
    <figcaption>
      <span class="chip" style=${`--hue:${hue(network)}`}>${network}</span>
      ${links.length < all.length && html`<span class="soft">
        ${`${links.length} of ${all.length} links${hint}`}
      </span>`}
      <span class="legend">${Object.entries(VERDICTS).map(([verdict, style]) => html`<span class=${style}>${verdict}</span>`)}</span>
    </figcaption>
    <svg viewBox=${`0 0 ${width} ${height}`} style=${`max-width:${width}px; min-width:${0.75 * width}px`} role="group" aria-label=${`Flows on ${network}`}>
      ${routes.map((route) => html`<${Link} ...${route} />`)}
      ${boxes.map((box) => html`<${Box} ...${box} inner=${inner(box.node)} focused=${box.node.id === focus} />`)}
    </svg>
  </figure>`;
}

export function ServiceMap({ report, matches, network, focus }) {
  if (!report) return null;
  const { error, recorded = [], gaps = [], flows = [] } = report;
  const networks = recorded.filter((name) => !network || name === network);
  const shown = flows.filter(matches);
  const maps = networks.map((name) => [name, shown.filter((flow) => flow.network === name)]).filter(([, own]) => own.length);
  const empty = networks.length
    ? "No flows to show."
    : html`Only networks with a policy record flows. To record without blocking, run <code>weft policy deny ${network ?? "NETWORK"} --audit</code>.`;
  return html`<section aria-label="Service map">
    <h2>Service map</h2>
    ${gaps.map((gap) => html`<p class="warn">${gap.message}</p>`)}
    ${maps.map(([name, own]) => html`<${NetworkMap} key=${name} network=${name} flows=${own} focus=${focus} />`)}
    ${error ? html`<p class="bad">Cannot read the flows: ${error}</p>` : !maps.length && html`<p class="soft">${empty}</p>`}
  </section>`;
}

/** The flows of one node of the map, by container. */
export function FlowDetails({ report, id }) {
  const table = (title, own, other) => {
    const flows = (report?.flows ?? []).filter((flow) => nodeOf(flow, own).id === id).sort(byImportance);
    const name = ({ endpoint, name, address }) => (endpoint ? html`<a href=${link("container", endpoint)} title=${address}>${name}</a>` : address);
    const [from, to] = own === "source" ? ["from", "To"] : ["to", "From"];
    return html`<${Table} title=${title} headings=${[to, "Port", "Verdict", ">Count"]}>
      ${flows.slice(0, MAX_ROWS).map((flow) => html`<tr>
        <td>${name(flow[other])}<br /><small>${from} ${name(flow[own])}</small></td>
        <td>${port(flow)}</td>
        <td><span class=${VERDICTS[flow.verdict]}>${flow.verdict}</span><br /><small>${flow.policy}</small></td>
        <td class="number">${flow.count}</td>
      </tr>`)}
    </${Table}>
    ${flows.length > MAX_ROWS && html`<p class="soft">and ${flows.length - MAX_ROWS} more. Run <code>weft flows</code> to list them.</p>`}`;
  };
  return html`<div class="flows">${table("Incoming", "destination", "source")}${table("Outgoing", "source", "destination")}</div>`;
}
