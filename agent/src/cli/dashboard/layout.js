// Positions the boxes and arrows of a map: in columns, or in one stack for a narrow screen.
//
// Both layouts take nodes `{ id, width, zone }` and links `{ from, to, verdict, label, labelWidth }`.
// They return the drawing's size, a box for each node, a route for each link and the zones.
import { groupBy, sum, unique } from "./common.js";
import { severity } from "./dependencies.js";

const BOX_HEIGHT = 48;
const SLOT_HEIGHT = 17;
/** The space above a box for the links between its own replicas. */
const LOOP_HEIGHT = 18;
const ARROW_LENGTH = 8;
const MARGIN = 20;
/** The limits of the width that a gap between columns loses or gains to fit the screen. */
const MIN_STRETCH = -14;
const MAX_STRETCH = 70;
const ZONE_TITLE_HEIGHT = 22;

const max = (values) => Math.max(0, ...values);
const mean = (values) => sum(values) / values.length;
const isLoop = ({ from, to }) => from === to;
/** Links with the same bundle merge, and share an arrowhead. */
const bundle = ({ to, verdict, label }) => `${to.id} ${verdict} ${label}`;
/** The length of the straight end of a link, which carries its label. */
const lead = (links) => max(links.map((link) => link.labelWidth + ARROW_LENGTH + 10));
const heightFor = (slots) => Math.max(BOX_HEIGHT, slots * SLOT_HEIGHT + 12);
const slotY = (box, slots, slot) => box.y + (slots.indexOf(slot) - (slots.length - 1) / 2) * SLOT_HEIGHT;

/** Puts clients to the left of their servers, ingress in the first column and egress in the last. */
export function columnLayout(nodes, links, available) {
  const boxes = rank(nodes, links);
  const columns = [];
  const place = (cell) => ((columns[cell.column] ??= []).push(Object.assign(cell, { left: [], right: [] })), cell);
  boxes.forEach(place);
  // A bundle gets an empty cell in each column that it crosses, so that it passes behind no box.
  const crossings = new Map();
  const routes = links.filter((link) => !isLoop(link)).map((link) => {
    const [head, tail] = [boxes.get(link.to), boxes.get(link.from)];
    const step = Math.sign(tail.column - head.column);
    const cells = [head];
    for (let column = head.column + step; column !== tail.column; column += step) {
      const key = `${bundle(link)} ${column}`;
      if (!crossings.has(key)) crossings.set(key, place({ column, above: 0 }));
      cells.push(crossings.get(key));
    }
    cells.push(tail);
    const [out, back] = step > 0 ? ["right", "left"] : ["left", "right"];
    cells.slice(1).forEach((cell, at) => {
      cells[at][out].push({ link, peer: cell, slot: at ? link.verdict : bundle(link), isHead: !at });
      cell[back].push({ link, peer: cells[at], slot: link.verdict });
    });
    return { link, cells, step, out, back };
  });

  for (const cell of columns.flat()) {
    cell.height = cell.node ? heightFor(max([cell.left, cell.right].map((hops) => unique(hops.map((hop) => hop.slot)).length))) : 0;
  }
  sortColumns(columns);
  const hasZones = nodes.some((node) => node.zone);
  const height = alignRows(columns, MARGIN + (hasZones ? ZONE_TITLE_HEIGHT : 0)) + MARGIN;
  const width = spaceColumns(columns, available - MARGIN) + MARGIN;
  const zones = columns.map((cells) => cells.find((cell) => cell.node?.zone)).filter(Boolean);
  return {
    width,
    height,
    boxes: columns.flat().filter((cell) => cell.node),
    routes: [...routes.map(curve), ...loops(boxes, links)],
    zones: zones.map(({ node, x, width }) => ({ title: node.zone, x: x - 12, y: 6, width: width + 24, height: height - 12 })),
  };
}

/** Puts the boxes below each other, and runs each bundle in a lane to their right. */
export function stackLayout(nodes, links, width) {
  const boxes = rank(nodes, links);
  const stack = [...boxes.values()].sort((a, b) => a.column - b.column);
  const between = links.filter((link) => !isLoop(link));
  const bundles = [...groupBy(between, bundle)].map(([key, links]) => ({ key, links }));
  const margin = MARGIN / 2;
  let bottom = 0;
  for (const box of stack) {
    const incoming = between.filter(({ to }) => to === box.node).map(bundle);
    const outgoing = between.filter(({ from }) => from === box.node).map(({ verdict }) => verdict);
    box.slots = unique([...incoming, ...outgoing]);
    box.height = heightFor(box.slots.length);
    box.y = bottom + margin + box.above + box.height / 2;
    bottom = box.y + box.height / 2;
  }
  const yOf = (node, slot) => slotY(boxes.get(node), boxes.get(node).slots, slot);
  for (const one of bundles) {
    const ys = [yOf(one.links[0].to, one.key), ...one.links.map(({ from, verdict }) => yOf(from, verdict))];
    [one.top, one.bottom] = [Math.min(...ys), Math.max(...ys)];
  }
  // Short bundles take the inner lanes, so that long ones pass around them.
  const lanes = [];
  for (const one of bundles.sort((a, b) => a.bottom - a.top - (b.bottom - b.top))) {
    const free = lanes.findIndex((lane) => lane.every((other) => other.bottom < one.top || other.top > one.bottom));
    one.lane = free < 0 ? lanes.length : free;
    (lanes[one.lane] ??= []).push(one);
  }
  const spare = width - 2 * margin - lead(between);
  const boxWidth = Math.min(Math.max(176, spare - lanes.length * 11), 260);
  const laneWidth = Math.max(3, Math.min(18, (spare - boxWidth) / Math.max(1, lanes.length)));
  for (const box of stack) Object.assign(box, { x: margin, width: boxWidth });
  const edge = margin + boxWidth;
  const routes = bundles.flatMap(({ key, links, lane }) => links.map((link) => {
    const [headY, tailY] = [yOf(link.to, key), yOf(link.from, link.verdict)];
    const x = edge + lead(between) + (lane + 0.7) * laneWidth;
    const turn = Math.sign(tailY - headY) * 8;
    const path = `M${edge + ARROW_LENGTH},${headY} H${x - 8} Q${x},${headY} ${x},${headY + turn} V${tailY - turn} Q${x},${tailY} ${x - 8},${tailY} H${edge}`;
    return { link, path, bundle: key, ...arrowhead(edge, headY, 1) };
  }));
  const needed = edge + lead(between) + lanes.length * laneWidth + margin;
  return { width: Math.max(width, needed), height: bottom + margin, boxes: stack, routes: [...routes, ...loops(boxes, links)], zones: [] };
}

/** Returns a box for each node, in a later column than its clients. A link that closes a cycle points back. */
function rank(nodes, links) {
  const between = links.filter((link) => !isLoop(link));
  const [outgoing, incoming] = [groupBy(between, ({ from }) => from), groupBy(between, ({ to }) => to)];
  const order = [];
  const seen = new Set();
  const visit = (node) => {
    if (seen.has(node)) return;
    seen.add(node);
    outgoing.get(node)?.forEach(({ to }) => visit(to));
    order.unshift(node);
  };
  const isIngress = (node) => node.zone === "Ingress";
  const isEgress = (node) => node.zone === "Egress";
  [...nodes.filter(isIngress), ...nodes.filter((node) => !incoming.has(node)), ...nodes].forEach(visit);
  const first = nodes.some(isIngress) ? 1 : 0;
  const box = (node) => ({ node, column: isIngress(node) ? 0 : first, above: links.some((link) => isLoop(link) && link.to === node) ? LOOP_HEIGHT : 0 });
  const boxes = new Map(nodes.map((node) => [node, box(node)]));
  // The nodes that must be in a later column: servers, and the clients that close a cycle.
  const later = (node) => [...(outgoing.get(node) ?? []).map(({ to }) => to), ...(incoming.get(node) ?? []).map(({ from }) => from)]
    .filter((other) => order.indexOf(other) > order.indexOf(node))
    .map((other) => boxes.get(other));
  for (const node of order) for (const other of later(node)) other.column = Math.max(other.column, boxes.get(node).column + 1);
  const last = max(nodes.filter((node) => !isEgress(node)).map((node) => boxes.get(node).column)) + 1;
  for (const node of nodes.filter(isEgress)) boxes.get(node).column = last;
  // Move a node next to its nearest server if that shortens more links than it lengthens.
  for (const node of [...order].reverse().filter((node) => !node.zone)) {
    const servers = later(node);
    if (servers.length > (incoming.get(node)?.length ?? 0)) boxes.get(node).column = Math.min(...servers.map(({ column }) => column)) - 1;
  }
  return boxes;
}

/** Sorts each column by the position of its neighbours, and keeps the order with the fewest crossings. */
function sortColumns(columns) {
  const number = (cells) => cells.forEach((cell, at) => (cell.y = (at + 0.5) / cells.length));
  const crossings = (cells) => {
    const hops = cells.flatMap((cell) => unique(cell.right.map(({ peer }) => peer)).map((peer) => [cell.y, peer.y]));
    return sum(hops.map(([left, right]) => hops.filter(([otherLeft, otherRight]) => otherLeft > left && otherRight < right).length));
  };
  // The verdict breaks ties, because the links of one verdict leave a box together.
  const pull = ({ peer, link }) => peer.y - severity(link) / 1000;
  columns.forEach(number);
  let best = { count: Infinity };
  for (let sweep = 0; sweep < 12; sweep++) {
    const side = sweep % 2 ? "right" : "left";
    for (const cells of side === "left" ? columns : [...columns].reverse()) {
      const pulls = new Map(cells.map((cell) => [cell, cell[side].length ? mean(cell[side].map(pull)) : cell.y]));
      number(cells.sort((a, b) => pulls.get(a) - pulls.get(b)));
    }
    const count = sum(columns.map(crossings));
    if (count < best.count) best = { count, columns: columns.map((cells) => [...cells]) };
  }
  columns.splice(0, columns.length, ...best.columns);
}

/** Moves each cell as near to its neighbours as the order of its column allows. Returns the lowest edge. */
function alignRows(columns, top) {
  const gap = (a, b) => (a.height + b.height) / 2 + b.above + (a.node && b.node ? 22 : a.node || b.node ? 16 : 10);
  const offsets = columns.map((cells) => cells.reduce((all, cell, at) => [...all, at ? all[at - 1] + gap(cells[at - 1], cell) : 0], []));
  // The range of each column's first cell that keeps the drawing as low as its tallest column.
  const ends = columns.map((cells, at) => [cells[0].height / 2 + cells[0].above, offsets[at].at(-1) + cells.at(-1).height / 2]);
  const height = max(ends.map(sum));
  const settle = (column, wish) => {
    // Cells that would overlap form a block at the mean of their wishes (isotonic regression).
    const blocks = [];
    columns[column].forEach((cell, at) => {
      blocks.push([wish(cell) - offsets[column][at]]);
      while (blocks.length > 1 && mean(blocks.at(-2)) > mean(blocks.at(-1))) blocks.push(blocks.splice(-2).flat());
    });
    const [before, after] = ends[column];
    const shifts = blocks.flatMap((block) => block.map(() => Math.max(top + before, Math.min(top + height - after, mean(block)))));
    columns[column].forEach((cell, at) => (cell.y = Math.round(shifts[at] + offsets[column][at])));
  };
  columns.forEach((_, column) => settle(column, () => top + height / 2));
  const wish = (cell) => {
    const peers = unique([...cell.left, ...cell.right].map(({ peer }) => peer));
    return peers.length ? mean(peers.map(({ y }) => y)) : cell.y;
  };
  for (let pass = 0; pass < 20; pass++) columns.forEach((_, column) => settle(column, wish));
  // Straighten each crossing bundle where its neighbours leave room.
  for (const cells of [...columns].reverse()) {
    cells.forEach((cell, at) => {
      const [above, below] = [cells[at - 1], cells[at + 1]];
      const isFree = (y) => (!above || y >= above.y + gap(above, cell) - 4) && (!below || y <= below.y - gap(cell, below) + 4);
      if (!cell.node) cell.y = [...cell.right, ...cell.left].map(({ peer }) => peer.y).find(isFree) ?? cell.y;
    });
  }
  return top + height;
}

/** Sets the horizontal position and the slots of each cell. Returns the rightmost edge, which can exceed `limit`. */
function spaceColumns(columns, limit) {
  let x = MARGIN;
  columns.forEach((cells, column) => {
    const leadOn = (side) => lead(cells.flatMap((cell) => cell[side].filter(({ isHead }) => isHead).map(({ link }) => link)));
    const leads = { left: leadOn("left"), right: leadOn("right") };
    const width = max(cells.map(({ node }) => node?.width ?? 0));
    // Steep curves need more room to stay apart.
    const climb = max(cells.flatMap((cell) => cell.left.map(({ peer }) => Math.abs(peer.y - cell.y))));
    if (column) x += Math.round(Math.min(96, 40 + climb / 6)) + leads.left;
    for (const cell of cells) {
      const slotsOn = (side) => {
        const slots = [...groupBy(cell[side], ({ slot }) => slot)].map(([slot, hops]) => [slot, mean(hops.map(({ peer }) => peer.y))]);
        return slots.sort((a, b) => a[1] - b[1]).map(([slot]) => slot);
      };
      Object.assign(cell, { x, width, leads, slots: { left: slotsOn("left"), right: slotsOn("right") } });
    }
    x += width + leads.right;
  });
  const stretch = Math.floor(Math.max(MIN_STRETCH, Math.min(MAX_STRETCH, (limit - x) / Math.max(1, columns.length - 1))));
  for (const cell of columns.flat()) cell.x += cell.column * stretch;
  return x + (columns.length - 1) * stretch;
}

/** Draws a route from its head to its tail, so that the dashes of a bundle coincide. */
function curve({ link, cells, step, out, back }) {
  const edge = (cell, side) => cell.x + (side === "right" ? cell.width : 0);
  const [head] = cells;
  const headY = slotY(head, head.slots[out], bundle(link));
  const hops = cells.slice(1).map((cell, at) => {
    const [fromX, fromY] = [edge(cells[at], out) + step * cells[at].leads[out], at ? cells[at].y : headY];
    const [toX, toY] = [edge(cell, back) - step * cell.leads[back], slotY(cell, cell.slots[back], link.verdict)];
    return `H${fromX} C${(fromX + toX) / 2},${fromY} ${(fromX + toX) / 2},${toY} ${toX},${toY} H${edge(cell, back)}`;
  });
  const path = `M${edge(head, out) + step * ARROW_LENGTH},${headY} ${hops.join(" ")}`;
  return { link, path, bundle: bundle(link), ...arrowhead(edge(head, out), headY, step) };
}

/** Returns the arrowhead and label position of a link that arrives from the left (-1) or the right (1). */
function arrowhead(x, y, side) {
  const base = x + side * ARROW_LENGTH;
  return { tip: `${x},${y} ${base},${y - 4} ${base},${y + 4}`, text: { x: base + side * 3, y: y - 4, anchor: side > 0 ? "start" : "end" } };
}

/** Draws the links between the replicas of a service as loops on top of its box. */
function loops(boxes, links) {
  return [...groupBy(links.filter(isLoop), ({ to }) => boxes.get(to))].flatMap(([box, own]) => {
    let right = box.x + box.width - 14;
    return own.map((link) => {
      const [x, y] = [right - 20, box.y - box.height / 2];
      right = x - link.labelWidth - 16;
      const tip = `${x},${y} ${x - 4},${y - 7} ${x + 4},${y - 7}`;
      return { link, path: `M${x},${y - 7} a10,10 0 0 1 20,0 V${y}`, bundle: link.id, tip, text: { x: x - 7, y: y - 6, anchor: "end" } };
    });
  });
}
