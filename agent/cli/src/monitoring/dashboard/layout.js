// Positions the boxes and arrows of a map: in columns, or in one stack for a narrow screen.
//
// Both layouts take nodes `{ id, width, zone, project }` and links `{ from, to, verdict, label, labelWidth }`.
// They return the drawing's size, a box for each node, a route for each link, the zones and a
// frame for each project.
import { compare, sum, unique } from "./common.js";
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
/** The space between a project's frame and its boxes, and the extra space for its title. */
const FRAME_PADDING = 10;
const FRAME_TITLE_HEIGHT = 16;

const max = (values) => Math.max(0, ...values);
const mean = (values) => sum(values) / values.length;
const extent = (values) => [Math.min(...values), Math.max(...values)];
/** Returns each project with its cells. */
const projectsOf = (cells) => [...Map.groupBy(cells, ({ project }) => project)].filter(([project]) => project);
/** Orders the cells of a column. All cells of a project have the same level. */
const byLevel = (a, b) => a.level - b.level || compare(a.project ?? "", b.project ?? "");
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
  const spans = new Map(projectsOf(boxes.values()).map(([project, own]) => [project, extent(own.map(({ column }) => column))]));
  const spansColumn = (project, column) => spans.has(project) && spans.get(project)[0] <= column && column <= spans.get(project)[1];
  // A bundle gets an empty cell in each column that it crosses, so that it passes behind no box.
  const crossings = new Map();
  const routes = links.filter((link) => !isLoop(link)).map((link) => {
    const [head, tail] = [boxes.get(link.to), boxes.get(link.from)];
    const step = Math.sign(tail.column - head.column);
    const cells = [head];
    for (let column = head.column + step; column !== tail.column; column += step) {
      // The cell is outside all frames, except those of the link's own ends.
      const project = [tail.project, head.project].find((project) => spansColumn(project, column));
      const key = `${bundle(link)} ${column} ${project}`;
      if (!crossings.has(key)) crossings.set(key, place({ column, project, above: 0 }));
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
  const height = alignRows(withBorders(columns, spans), MARGIN + (hasZones ? ZONE_TITLE_HEIGHT : 0)) + MARGIN;
  const width = spaceColumns(columns, available - MARGIN) + MARGIN;
  const zones = columns.map((cells) => cells.find((cell) => cell.node?.zone)).filter(Boolean);
  return {
    width,
    height,
    boxes: columns.flat().filter((cell) => cell.node),
    routes: [...routes.map(curve), ...loops(boxes, links)],
    zones: zones.map(({ node, x, width }) => ({ title: node.zone, x: x - 12, y: 6, width: width + 24, height: height - 12 })),
    frames: frames(columns.flat()),
  };
}

/** Puts the boxes below each other, and runs each bundle in a lane to their right. */
export function stackLayout(nodes, links, width) {
  const boxes = rank(nodes, links);
  const byColumn = [...boxes.values()].sort((a, b) => a.column - b.column);
  const stack = [...Map.groupBy(byColumn, (box) => box.project ?? box).values()].flat();
  const between = links.filter((link) => !isLoop(link));
  const bundles = [...Map.groupBy(between, bundle)].map(([key, links]) => ({ key, links }));
  const margin = MARGIN / 2;
  const inset = stack.some(({ project }) => project) ? FRAME_PADDING + 2 : margin;
  let bottom = 0;
  for (const [at, box] of stack.entries()) {
    const isAtBorder = (other) => box.project && box.project !== other?.project;
    if (isAtBorder(stack[at - 1])) bottom += FRAME_PADDING + FRAME_TITLE_HEIGHT;
    const incoming = between.filter(({ to }) => to === box.node).map(bundle);
    const outgoing = between.filter(({ from }) => from === box.node).map(({ verdict }) => verdict);
    box.slots = unique([...incoming, ...outgoing]);
    box.height = heightFor(box.slots.length);
    box.y = bottom + margin + box.above + box.height / 2;
    bottom = box.y + box.height / 2 + (isAtBorder(stack[at + 1]) ? FRAME_PADDING : 0);
  }
  const yOf = (node, slot) => slotY(boxes.get(node), boxes.get(node).slots, slot);
  for (const one of bundles) {
    const ys = [yOf(one.links[0].to, one.key), ...one.links.map(({ from, verdict }) => yOf(from, verdict))];
    [one.top, one.bottom] = extent(ys);
  }
  // Short bundles take the inner lanes, so that long ones pass around them.
  const lanes = [];
  for (const one of bundles.sort((a, b) => a.bottom - a.top - (b.bottom - b.top))) {
    const free = lanes.findIndex((lane) => lane.every((other) => other.bottom < one.top || other.top > one.bottom));
    one.lane = free < 0 ? lanes.length : free;
    (lanes[one.lane] ??= []).push(one);
  }
  const spare = width - inset - margin - lead(between);
  const boxWidth = Math.min(Math.max(176, spare - lanes.length * 11), 260);
  const laneWidth = Math.max(3, Math.min(18, (spare - boxWidth) / Math.max(1, lanes.length)));
  for (const box of stack) Object.assign(box, { x: inset, width: boxWidth });
  const edge = inset + boxWidth;
  const routes = bundles.flatMap(({ key, links, lane }) => links.map((link) => {
    const [headY, tailY] = [yOf(link.to, key), yOf(link.from, link.verdict)];
    const x = edge + lead(between) + (lane + 0.7) * laneWidth;
    const turn = Math.sign(tailY - headY) * 8;
    const path = `M${edge + ARROW_LENGTH},${headY} H${x - 8} Q${x},${headY} ${x},${headY + turn} V${tailY - turn} Q${x},${tailY} ${x - 8},${tailY} H${edge}`;
    return { link, path, bundle: key, ...arrowhead(edge, headY, 1) };
  }));
  const needed = edge + lead(between) + lanes.length * laneWidth + margin;
  return { width: Math.max(width, needed), height: bottom + margin, boxes: stack, routes: [...routes, ...loops(boxes, links)], zones: [], frames: frames(stack) };
}

/** Returns a rectangle around the cells of each project. */
function frames(cells) {
  return projectsOf(cells).map(([project, own]) => {
    const [left, right] = extent(own.flatMap(({ x, width }) => [x - FRAME_PADDING, x + width + FRAME_PADDING]));
    const { top, bottom } = bordersOf(own);
    return { project, x: left, y: top, width: right - left, height: bottom - top };
  });
}

/** Returns the top and the bottom of the frame around `cells`. */
function bordersOf(cells, yOf = ({ y }) => y) {
  const [top, bottom] = extent(cells.flatMap((cell) => [yOf(cell) - cell.height / 2 - cell.above, yOf(cell) + cell.height / 2]));
  return { top: top - FRAME_PADDING - FRAME_TITLE_HEIGHT, bottom: bottom + FRAME_PADDING };
}

/** Returns a box for each node, in a later column than its clients. A link that closes a cycle points back. */
function rank(nodes, links) {
  const between = links.filter((link) => !isLoop(link));
  const [outgoing, incoming] = [Map.groupBy(between, ({ from }) => from), Map.groupBy(between, ({ to }) => to)];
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
  const box = (node) => ({ node, project: node.project, column: isIngress(node) ? 0 : first, above: links.some((link) => isLoop(link) && link.to === node) ? LOOP_HEIGHT : 0 });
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
    // The cells of a project stay together, and the projects have the same order in all columns.
    const levels = new Map(projectsOf(columns.flat()).map(([project, own]) => [project, mean(own.map(({ y }) => y))]));
    for (const cell of columns.flat()) cell.level = levels.get(cell.project) ?? cell.y;
    for (const cells of columns) number(cells.sort(byLevel));
    const count = sum(columns.map(crossings));
    if (count < best.count) best = { count, columns: columns.map((cells) => cells.map((cell) => [cell, cell.level])) };
  }
  best.columns.forEach((cells, at) => (columns[at] = cells.map(([cell, level]) => Object.assign(cell, { level }))));
}

/** Adds the top and bottom border of each project to every column that it spans. The columns share these two cells. */
function withBorders(columns, spans) {
  const all = columns.map((cells) => [...cells]);
  for (const [project, own] of projectsOf(columns.flat())) {
    const [top, bottom] = ["top", "bottom"].map((border) => ({ border, project, own, level: own[0].level, height: 0, above: 0 }));
    const [first, last] = spans.get(project);
    for (let column = first; column <= last; column++) all[column] = [top, ...all[column], bottom];
  }
  return all.map((cells) => cells.sort(byLevel));
}

/** Returns the least distance between the centres of `a` and of `b` below it. */
function gap(a, b) {
  const between = (space) => (a.height + b.height) / 2 + b.above + space;
  if (a.border === "top") return between(FRAME_PADDING + FRAME_TITLE_HEIGHT);
  if (b.border === "bottom") return between(FRAME_PADDING);
  const solid = [a, b].filter((cell) => cell.node || cell.border).length;
  return between([10, 16, 22][solid]);
}

/** Moves each cell as near to its neighbours as the order of its columns allows. Returns the lowest edge. */
function alignRows(columns, top) {
  const pairs = columns.flatMap((cells) => cells.slice(1).map((cell, at) => [cells[at], cell]));
  const [uppers, lowers] = [Map.groupBy(pairs, ([, lower]) => lower), Map.groupBy(pairs, ([upper]) => upper)];
  /** Returns a function from a cell to `start(cell)`, or to where its neighbours push it: down (1) or up (-1). */
  const push = (direction, start) => {
    const known = new Map();
    const at = (cell) => {
      if (!known.has(cell)) {
        const pushed = ((direction > 0 ? uppers : lowers).get(cell) ?? []).map(([a, b]) => at(direction > 0 ? a : b) + direction * gap(a, b));
        known.set(cell, (direction > 0 ? Math.max : Math.min)(start(cell), ...pushed));
      }
      return known.get(cell);
    };
    return at;
  };
  const all = unique(columns.flat());
  // The range of each cell that keeps the drawing as low as possible.
  const highest = push(1, (cell) => top + cell.above + cell.height / 2);
  const bottom = max(all.map((cell) => highest(cell) + cell.height / 2));
  const lowest = push(-1, (cell) => bottom - cell.height / 2);
  const settle = (wish) => {
    const wishes = new Map(all.map((cell) => [cell, Math.max(highest(cell), Math.min(lowest(cell), wish(cell)))]));
    // Pushing in either direction removes all overlaps, and so does the mean of both.
    const [down, up] = [1, -1].map((direction) => push(direction, (cell) => wishes.get(cell)));
    for (const cell of all) cell.y = (down(cell) + up(cell)) / 2;
  };
  settle((cell) => (highest(cell) + lowest(cell)) / 2);
  const peers = new Map(all.map((cell) => [cell, cell.border ? [] : unique([...cell.left, ...cell.right].map(({ peer }) => peer))]));
  for (let pass = 0; pass < 40; pass++) {
    // Neighbouring columns take turns, because linked cells would otherwise swap positions.
    const wish = (cell) => (cell.column % 2 === pass % 2 && peers.get(cell).length ? mean(peers.get(cell).map(({ y }) => y)) : cell.y);
    settle((cell) => (cell.border ? bordersOf(cell.own, wish)[cell.border] : wish(cell)));
  }
  for (const cell of all) cell.y = Math.round(cell.y);
  // Straighten each crossing bundle where its neighbours leave room.
  for (const cells of [...columns].reverse()) {
    cells.forEach((cell, at) => {
      const [above, below] = [cells[at - 1], cells[at + 1]];
      const isFree = (y) => (!above || y >= above.y + gap(above, cell) - 4) && (!below || y <= below.y - gap(cell, below) + 4);
      if (!cell.node && !cell.border) cell.y = [...cell.right, ...cell.left].map(({ peer }) => peer.y).find(isFree) ?? cell.y;
    });
  }
  return bottom;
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
        const slots = [...Map.groupBy(cell[side], ({ slot }) => slot)].map(([slot, hops]) => [slot, mean(hops.map(({ peer }) => peer.y))]);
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
  return [...Map.groupBy(links.filter(isLoop), ({ to }) => boxes.get(to))].flatMap(([box, own]) => {
    let right = box.x + box.width - 14;
    return own.map((link) => {
      const [x, y] = [right - 20, box.y - box.height / 2];
      right = x - link.labelWidth - 16;
      const tip = `${x},${y} ${x - 4},${y - 7} ${x + 4},${y - 7}`;
      return { link, path: `M${x},${y - 7} a10,10 0 0 1 20,0 V${y}`, bundle: link.id, tip, text: { x: x - 7, y: y - 6, anchor: "end" } };
    });
  });
}
