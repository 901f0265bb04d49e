// The list of policies, and the details of one.
import { Facts, Table, compare, link, plural } from "./common.js";
import { html } from "./preact.js";

/** The verdict of each action, in the order in which policies apply. */
const ACTIONS = { allow: "allowed", deny: "denied", audit: "audited", learn: "audited", dismiss: "soft" };

const actionOf = ({ action, mode }) => (mode === "enforce" ? action : mode);
const Action = ({ policy }) => html`<span class=${`badge ${ACTIONS[actionOf(policy)]}`}>${actionOf(policy)}</span>`;
const portsOf = ({ ports }) => ports ?? "all ports";

export const policyId = ({ network, name }) => `${network}/${name}`;
export const PolicyLink = ({ network, name }) => html`<a href=${link("policy", policyId({ network, name }))} title=${name}>${name}</a>`;

const Selector = ({ text, matched }) => (text ? html`${text}${matched === 0 && html` <small class="warn">matches no container</small>`}` : "all containers");

export function Policies({ policies, hasNetworks }) {
  const order = (policy) => Object.keys(ACTIONS).indexOf(actionOf(policy));
  const text = (policy) => [policy.from, policy.to].join(" ");
  const rows = [...policies].sort((a, b) => compare(a.network, b.network) || order(a) - order(b) || compare(text(a), text(b)));
  const headings = ["Action", "Source", "Destination", "Ports", hasNetworks && "Network", "Policy"].filter(Boolean);
  return html`<${Table} title="Policies" kind="cards" headings=${headings} rows=${rows} row=${(policy) => html`<tr key=${policyId(policy)}>
    <td class="verdict"><${Action} policy=${policy} /></td>
    <td class="from"><${Selector} text=${policy.from} matched=${policy.sources} /></td>
    <td class="to"><${Selector} text=${policy.to} matched=${policy.destinations} /></td>
    <td>${portsOf(policy)}</td>
    ${hasNetworks && html`<td>${policy.network}</td>`}
    <td class="policy"><${PolicyLink} ...${policy} /></td>
  </tr>`} />`;
}

export function PolicyDetails({ selected: policy }) {
  const matching = (text, count) => html`${text || "all containers"} ${count !== null && html`<small>(${count} matching)</small>`}`;
  return html`<${Facts} rows=${[
    ["Action", html`<${Action} policy=${policy} />`],
    ["Network", html`<a href=${link("network", policy.network_id)}>${policy.network}</a>`],
    ["Source", matching(policy.from, policy.sources)],
    ["Destination", matching(policy.to, policy.destinations)],
    ["Ports", portsOf(policy)],
    [policy.mode === "audit" ? "Audited" : "Denied", policy.action === "deny" && `${plural(policy.refused, "packet")} on this host`],
  ]} />`;
}
