// Helpers and components that several parts of the page use.
import { html } from "./preact.js";

export async function get(path) {
  const response = await fetch(path);
  if (!response.ok) throw new Error(response.status === 401 ? "expired" : (await response.json()).error);
  return response.json();
}

export const link = (kind, id) => `#/${kind}/${id.split("/").map(encodeURIComponent).join("/")}`;
export const hue = (text) => [...text].reduce((sum, c) => (sum * 31 + c.codePointAt(0)) % 360, 7);
export const plural = (n, one, many = one + "s") => `${n} ${n === 1 ? one : many}`;

export function Table({ title, headings, children }) {
  if (!children.length) return null;
  return html`<section aria-label=${title}><h2>${title}</h2><div class="scroll"><table>
    <thead><tr>${headings.map((text) => html`<th scope="col" class=${text.startsWith(">") ? "number" : ""}>${text.replace(">", "")}</th>`)}</tr></thead>
    <tbody>${children}</tbody>
  </table></div></section>`;
}
