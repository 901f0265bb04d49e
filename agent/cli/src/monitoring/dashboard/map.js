// Draws the dependencies of one network.
import { compare, link, plural, sum, tint, unique } from "./common.js";
import { severity } from "./dependencies.js";
import { columnLayout, stackLayout } from "./layout.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "./preact.js";

const MAX_LINKS = 120;
/** The most boxes of each class. The others share a box, so that a scan cannot fill the map. */
const MAX_BOXES = { domains: 10, addresses: 5, "denied domains": 3, "denied addresses": 3 };
/** A map that is too wide shrinks to this scale. Beyond that it scrolls, or becomes a stack on a phone. */
const MIN_SCALE = 0.68;
const PHONE_WIDTH = 640;
/** The room in a box for the icon and the padding. */
const TEXT_INSET = 48;
/** These match style.css. */
const FONTS = { name: "600 13px system-ui, sans-serif", note: "11px system-ui, sans-serif" };
const ZONES = { ingress: "Ingress", domain: "Egress", address: "Egress" };
const ICONS = {
  service: "M8 1l6 3.5v7L8 15l-6-3.5v-7zM2 4.5L8 8l6-3.5M8 8v7",
  domain: "M8 1a7 7 0 100 14A7 7 0 008 1c-4 4-4 10 0 14c4-4 4-10 0-14M1 8h14",
  address: "M2 2h12v5H2zM2 9h12v5H2zM4.5 4.5h1M4.5 11.5h1",
  ingress: "M1 8h9M7 4.5L10.5 8 7 11.5M10 2h4v12h-4",
};

const canvas = document.createElement("canvas").getContext("2d");
const measure = (text, font) => Math.ceil(Object.assign(canvas, { font }).measureText(text).width);

/** Removes the middle of `text` until it fits, because both ends of a name tell it from others. */
function fit(text, font, width) {
  let shown = text;
  for (let kept = Math.min(text.length - 1, 40); kept > 2 && measure(shown, font) > width; kept--) {
    shown = `${text.slice(0, Math.ceil(kept / 2))}…${text.slice(-Math.floor(kept / 2))}`;
  }
  return shown;
}

/** Returns whether the map can draw a dependency. An address that no container has belongs to no service. */
export const isDrawn = ({ from, to }) => from.kind !== "unknown" && to.kind !== "unknown";

/** Returns the state of a service's containers and its CSS class. */
export function stateOf({ endpoints, unready, down }) {
  if (!endpoints.length) return ["not running"];
  if (down === endpoints.length) return ["down", "bad"];
  if (!unready) return [plural(endpoints.length, "container")];
  return [`${endpoints.length - unready} of ${endpoints.length} ready`, unready < endpoints.length ? "warn" : "bad"];
}

/** Returns the second line of a box and its CSS class. `incoming` are the dependencies that end there. */
function noteOf(node, incoming, outgoing) {
  const { kind } = node;
  if (kind === "ingress") return [plural(unique(outgoing.map(({ port }) => port)).length, "published port")];
  if (kind === "address") return ["outside address"];
  if (kind === "domain") {
    const addresses = unique(incoming.flatMap(({ flows }) => flows.map((flow) => flow.destination?.address)).filter(Boolean));
    if (addresses.length) return [plural(addresses.length, "address", "addresses")];
    return incoming.some(({ verdict }) => verdict === "denied") ? ["name refused", "bad"] : ["no connection yet"];
  }
  return stateOf(node);
}

/** Returns the box of each node. */
function boxesOf(dependencies) {
  const [incoming, outgoing] = [Map.groupBy(dependencies, ({ to }) => to), Map.groupBy(dependencies, ({ from }) => from)];
  const boxes = new Map();
  const services = [...incoming.keys(), ...outgoing.keys()].filter(({ kind }) => kind === "service");
  // A frame around all services would tell nothing apart.
  const hasFrames = unique(services.map(({ project }) => project)).length > 1;
  const box = ({ id, kind, label, project }, [note, style = "soft"], href) => {
    const text = Math.max(measure(label, FONTS.name), measure(note, FONTS.note));
    const width = Math.min(230, Math.max(120, text + TEXT_INSET));
    return { id, kind, label, note, style, href, width, zone: ZONES[kind], project: hasFrames ? project : undefined };
  };
  const classOf = (node) => {
    const name = { domain: "domains", address: "addresses" }[node.kind];
    return name && incoming.get(node)?.every(({ verdict }) => verdict === "denied") ? `denied ${name}` : name;
  };
  for (const [name, nodes] of Map.groupBy(unique([...incoming.keys(), ...outgoing.keys()]), classOf)) {
    const others = nodes.length > MAX_BOXES[name] + 1 ? nodes.splice(MAX_BOXES[name]) : [];
    for (const node of nodes) boxes.set(node, box(node, noteOf(node, incoming.get(node) ?? [], outgoing.get(node) ?? []), link("flows", node.id)));
    const shared = others.length && box({ id: `~${name}`, kind: others[0].kind, label: `${others.length} more` }, [name]);
    for (const node of others) boxes.set(node, shared);
  }
  // An outside address that opens connections, such as one behind a forwarding container, is not egress.
  for (const node of outgoing.keys()) if (node.kind === "address") boxes.get(node).zone = undefined;
  return boxes;
}

/** Returns one link for the ports between two boxes that have the same verdict, most important first. */
function linksOf(dependencies) {
  const boxes = boxesOf(dependencies);
  const groups = Map.groupBy(dependencies, ({ from, to, verdict }) => `${boxes.get(from).id} ${boxes.get(to).id} ${verdict}`);
  const links = [...groups].map(([id, own]) => {
    const [from, to, { verdict }] = [boxes.get(own[0].from), boxes.get(own[0].to), own[0]];
    const ports = unique(own.map(({ port }) => port)).sort(compare);
    const short = ports.map((port) => port.replace("/tcp", ""));
    const label = short.join(", ").length > 9 && short.length > 1 ? `${short[0]} +${short.length - 1}` : short.join(", ");
    const policies = unique(own.flatMap(({ policies }) => policies));
    const listed = ports.slice(0, 10).join(", ") + (ports.length > 10 ? ` and ${ports.length - 10} more` : "");
    const title = `${from.label} to ${to.label}, ${listed}: ${verdict}${policies.length ? ` by ${policies.join(", ")}` : ""}`;
    return { id, from, to, verdict, label, title, labelWidth: measure(label, FONTS.note), count: sum(own.map(({ count }) => count)) };
  });
  const importance = (link) => (link.verdict === "published" ? -1 : severity(link));
  return links.sort((a, b) => importance(a) - importance(b) || b.count - a.count);
}

function arrange(dependencies, available) {
  const all = linksOf(dependencies);
  // Sort by id, so that changing counts do not rearrange the map.
  const links = all.slice(0, MAX_LINKS).sort((a, b) => compare(a.id, b.id));
  const nodes = unique(links.flatMap(({ from, to }) => [from, to]));
  const columns = columnLayout(nodes, links, available);
  const drawing = available < PHONE_WIDTH && columns.width * 0.9 > available ? stackLayout(nodes, links, available) : columns;
  // The most severe link is drawn last, on top of the others.
  drawing.routes.sort((a, b) => severity(b.link) - severity(a.link));
  return { ...drawing, total: all.length };
}

/** Returns a reference for an element, and the element's current width. */
function useWidth() {
  const [element, [width, setWidth]] = [useRef(), useState(0)];
  useLayoutEffect(() => {
    const observer = new ResizeObserver(() => setWidth(element.current.clientWidth));
    observer.observe(element.current);
    setWidth(element.current.clientWidth);
    return () => observer.disconnect();
  }, []);
  return [element, width];
}

const Arrow = ({ link: { verdict, label, title }, path, tip, text, isDim, hasLabel, point }) => html`<g class=${`link ${verdict}${isDim ? " dim" : ""}`}
  onpointerenter=${() => point(true)} onpointerleave=${() => point(false)}>
  <title>${title}</title>
  <path class="target" d=${path} />
  <path d=${path} />
  <polygon points=${tip} />
  ${hasLabel && html`<text x=${text.x} y=${text.y} text-anchor=${text.anchor}>${label}</text>`}
</g>`;

function Box({ node, x, y, width, height, isDim, isSelected, point }) {
  const [enter, leave] = [() => point(true), () => point(false)];
  return html`<a class=${`box ${node.kind}${isDim ? " dim" : ""}`} href=${isSelected ? "#/map" : node.href} aria-current=${isSelected ? "true" : undefined}
    onpointerenter=${enter} onpointerleave=${leave} onfocus=${(event) => point(event.target.matches(":focus-visible"))} onblur=${leave}>
    <title>${`${node.label}, ${node.note}`}</title>
    <rect x=${x} y=${y - height / 2} width=${width} height=${height} rx="8" />
    <path d=${ICONS[node.kind]} transform=${`translate(${x + 11} ${y - 8})`} />
    <text x=${x + 36} y=${y - 3} class="name">${fit(node.label, FONTS.name, width - TEXT_INSET + 4)}</text>
    <text x=${x + 36} y=${y + 13} class=${node.style}>${node.note}</text>
  </a>`;
}

const Frame = ({ project, ...area }) => html`<g class="project" style=${tint(project)}>
  <title>${project}</title>
  <rect ...${area} rx="10" />
  <text x=${area.x + 11} y=${area.y + 17}>${fit(project, FONTS.name, area.width - 16)}</text>
</g>`;

/** The map of `dependencies`, which must not be empty. Pointing at a box or an arrow dims all that it does not touch. */
export function Drawing({ network, dependencies, selected }) {
  const [element, available] = useWidth();
  const [pointed, setPointed] = useState();
  const { width, height, boxes, routes, zones, frames, total } = useMemo(() => arrange(dependencies, available || Infinity), [dependencies, available]);
  const lit = routes.map(({ link }) => link).filter(({ id, from, to }) => [id, from.id, to.id].includes(pointed));
  const isDim = (id) => lit.length > 0 && !lit.some((link) => [link.id, link.from.id, link.to.id].includes(id));
  // The routes of a bundle share a label, which a lit one draws.
  const labelled = new Set([...Map.groupBy(routes, ({ bundle }) => bundle).values()].map((own) => own.find(({ link }) => lit.includes(link)) ?? own[0]));
  const shared = (id) => ({ key: id, isDim: isDim(id), point: (isOn) => setPointed(isOn ? id : undefined) });
  return html`<div class="drawing" ref=${element}>
    <svg viewBox=${`0 0 ${width} ${height}`} style=${`max-width:${width}px; min-width:${MIN_SCALE * width}px`} role="group" aria-label=${`Dependencies on ${network}`}>
      <g>${zones.map(({ title, ...area }) => html`<g class="zone"><rect ...${area} rx="10" /><text x=${area.x + 12} y=${area.y + 20}>${title}</text></g>`)}</g>
      <g>${frames.map((frame) => html`<${Frame} ...${frame} />`)}</g>
      <g>${routes.map((route) => html`<${Arrow} ...${route} ...${shared(route.link.id)} hasLabel=${labelled.has(route)} />`)}</g>
      <g>${boxes.map((box) => html`<${Box} ...${box} ...${shared(box.node.id)} isSelected=${box.node.id === selected} />`)}</g>
    </svg>
  </div>
  ${total > routes.length && html`<p class="soft">${routes.length} of ${total} arrows are drawn, denied and busiest first. Search or select a box to see others.</p>`}`;
}
