// Helpers and components that several parts of the page use.
import { html, useState } from "./preact.js";

const PAGE_ROWS = 50;
/** The hues of projects. These avoid the red, amber and green of the verdicts. */
const HUES = [215, 280, 178, 320, 248, 196];
const hues = new Map();

export const link = (kind, id) => `#/${kind}/${id.split("/").map(encodeURIComponent).join("/")}`;
export const hue = (text) => [...text].reduce((sum, c) => (sum * 31 + c.codePointAt(0)) % 360, 7);
export const plural = (n, one, many = one + "s") => `${n} ${n === 1 ? one : many}`;
export const unique = (values) => [...new Set(values)];
export const sum = (values) => values.reduce((total, value) => total + value, 0);
/** Compares texts, and the numbers in them by value. */
export const compare = new Intl.Collator("en", { numeric: true }).compare;

/** Returns the CSS that colours a project. Projects take the hues in turn, because a hash gives similar ones. */
export function tint(project) {
  if (!hues.has(project)) hues.set(project, HUES[hues.size % HUES.length]);
  return `--hue:${hues.get(project)}`;
}

export const ms = (value) => (value === undefined || value === null ? "" : `${value.toFixed(1)} ms`);
export const loss = (percent) => (percent ? `, ${percent}% loss` : "");

/** Formats a number of seconds in its largest unit. */
export function duration(seconds) {
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= size) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${unit}`;
}

/** Code that one click selects. Each word has an element, because browsers also wrap after a hyphen. */
const Code = ({ text }) => html`<code>${text.split(/( +)/).map((part, at) => (at % 2 ? part : html`<span>${part}</span>`))}</code>`;

/** Renders a message from the agent, in which backticks enclose code. */
export const prose = (text) => text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? html`<${Code} text=${part} />` : part));

/** A table that shows its rows a page at a time. A heading that starts with `>` is right-aligned. */
export function Table({ title, headings, rows, row, kind }) {
  const [limit, setLimit] = useState(PAGE_ROWS);
  if (!rows.length) return null;
  return html`<section aria-label=${title}><h2>${title}</h2><div class="scroll"><table class=${kind}>
    <thead><tr>${headings.map((text) => html`<th scope="col" class=${text.startsWith(">") ? "number" : ""}>${text.replace(">", "")}</th>`)}</tr></thead>
    <tbody>${rows.slice(0, limit).map(row)}</tbody>
  </table></div>
  ${rows.length > limit && html`<p class="more">
    <button onClick=${() => setLimit(limit * 4)}>Show more</button> <span class="soft">${limit} of ${rows.length} rows</span>
  </p>`}</section>`;
}

/** Returns the `endpoints` of each container, which has one on each of its networks. */
export const containersOf = (endpoints) => [...Map.groupBy(endpoints, ({ container }) => container).values()];

/** A link to the container that has these `endpoints`. Shows its state unless it is up, or else as a backend unless it is ready. */
function Chip({ endpoints, hasHost }) {
  const [{ container, name, node, network, pid }] = endpoints;
  const backend = endpoints.flatMap(({ backends }) => backends).find(({ state }) => state !== "ready");
  const mark = endpoints.find(({ state }) => state !== "up")?.state ?? backend?.state;
  return html`<li><a class=${`chip ${mark ?? ""}`} style=${`--hue:${hue(network)}`} href=${link("container", container)}
    title=${[...endpoints.flatMap(({ network, addresses }) => [network, ...addresses]), backend?.reason].filter(Boolean).join(", ")}>
    ${name}${hasHost && html` <small>${node}</small>`}${pid && html` <small>${network}</small>`}${mark && html` <small class="bad">${mark}</small>`}
  </a></li>`;
}

/** Links to the first `limit` containers that have `endpoints`. */
export function Chips({ endpoints, hasHost, limit = Infinity }) {
  const containers = containersOf(endpoints);
  return html`<ul class="chips">${containers.slice(0, limit).map((own) => html`<${Chip} endpoints=${own} hasHost=${hasHost} />`)}
    ${containers.length > limit && html`<li class="soft">and ${containers.length - limit} more</li>`}</ul>`;
}

/** Links to the services that `endpoints` back. */
export const serviceLinks = (endpoints) => unique(endpoints.flatMap(({ backends }) => backends).map(({ service }) => service))
  .map(({ network, name }) => html`<div><a href=${link("service", `${network}/${name}`)}>${name}</a></div>`);

/** A list of name-value rows. Omits rows without a value. */
export const Facts = ({ rows }) => html`<dl>
  ${rows.filter(([, value]) => value && value.length !== 0).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}
</dl>`;
