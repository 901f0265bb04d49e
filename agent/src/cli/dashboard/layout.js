// Lays out a directed graph in columns, with clients to the left of their servers.

export const BOX_WIDTH = 150;
const CURVE_WIDTH = 52;
/** The straight end of a link, which carries its label. */
const LABEL_WIDTH = 78;
const SLOT_HEIGHT = 17;
const ROW_GAP = 10;
const MARGIN = 14;

const mean = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;

/**
 * Positions `links`, each `{ from, to }` with two different nodes that have a unique `id`.
 *
 * Returns the drawing's size, a box for each node, and a route for each link.
 */
export function layout(nodes, links) {
  const cell = (node) => ({ node, column: 0, left: [], right: [] });
  const boxes = new Map(nodes.map((node) => [node.id, cell(node)]));
  const routes = links.map((link) => ({ link, tail: boxes.get(link.from.id), head: boxes.get(link.to.id) }));
  assignColumns([...boxes.values()], routes);

  const columns = [];
  const place = (one) => ((columns[one.column] ??= []).push(one), one);
  boxes.forEach(place);
  for (const route of routes) {
    route.backwards = route.head.column < route.tail.column;
    const [first, last] = route.backwards ? [route.head, route.tail] : [route.tail, route.head];
    // A link gets an empty cell in each column that it crosses, so that it passes behind no box.
    route.cells = [first];
    for (let column = first.column + 1; column < last.column; column++) route.cells.push(place({ ...cell(), column }));
    route.cells.push(last);
    route.hops = route.cells.slice(1).map((right, at) => ({ route, left: route.cells[at], right }));
    for (const hop of route.hops) hop.left.right.push(hop), hop.right.left.push(hop);
  }

  const height = assignRows(columns);
  // A link that points left needs room for its label on the right of a box.
  const lead = routes.some((route) => route.backwards) ? LABEL_WIDTH : 0;
  for (const cell of columns.flat()) {
    cell.x = MARGIN + cell.column * (BOX_WIDTH + lead + CURVE_WIDTH + LABEL_WIDTH);
    assignSlots(cell);
  }
  return {
    width: columns.at(-1)[0].x + BOX_WIDTH + MARGIN,
    height,
    boxes: [...boxes.values()],
    routes: routes.map(draw),
  };
}

/** Puts each box to the right of its clients. A link that closes a cycle points left instead. */
function assignColumns(boxes, routes) {
  const order = [];
  const seen = new Set();
  const visit = (box) => {
    if (seen.has(box)) return;
    seen.add(box);
    for (const { tail, head } of routes) if (tail === box) visit(head);
    order.unshift(box);
  };
  const isServer = (box) => routes.some(({ head }) => head === box);
  [...boxes.filter((box) => !isServer(box)), ...boxes].forEach(visit);
  const forwards = routes.filter(({ tail, head }) => order.indexOf(tail) < order.indexOf(head));
  for (const box of order) {
    for (const { tail, head } of forwards) if (tail === box) head.column = Math.max(head.column, box.column + 1);
  }
  // Move each client next to its nearest server, to shorten its links.
  for (const box of order.reverse()) {
    const servers = forwards.filter(({ tail }) => tail === box).map(({ head }) => head.column);
    if (servers.length) box.column = Math.min(...servers) - 1;
  }
}

/** Returns the slot of `hop` on `cell`. Each arrowhead has its own slot, and tails share one. */
const slot = (cell, hop) => (hop.route.head === cell ? hop : cell);

/** Sorts each column by the position of its neighbours, to reduce crossings. Returns the height. */
function assignRows(columns) {
  for (const cell of columns.flat()) {
    const slots = [cell.left, cell.right].map((hops) => new Set(hops.map((hop) => slot(cell, hop))).size);
    cell.height = cell.node ? Math.max(2, ...slots) * SLOT_HEIGHT + 8 : 0;
  }
  const used = (cells) => cells.reduce((sum, cell) => sum + cell.height + ROW_GAP, -ROW_GAP);
  const height = Math.max(...columns.map(used));
  const stack = (cells) => {
    const spare = (height - used(cells)) / cells.length;
    let top = MARGIN + spare / 2;
    for (const cell of cells) {
      cell.y = top + cell.height / 2;
      top += cell.height + ROW_GAP + spare;
    }
  };
  columns.forEach(stack);
  for (const side of ["left", "right", "left", "right", "left"]) {
    for (const cells of side === "left" ? columns : [...columns].reverse()) {
      const pull = (cell) => (cell[side].length ? mean(cell[side].map((hop) => hop[side].y)) : cell.y);
      stack(cells.sort((a, b) => pull(a) - pull(b)));
    }
  }
  return height + 2 * MARGIN;
}

/** Sets the height at which each hop meets `cell`. */
function assignSlots(cell) {
  for (const [side, end] of [["left", "rightY"], ["right", "leftY"]]) {
    const hops = cell[side].sort((a, b) => a[side].y - b[side].y);
    const slots = [...new Set(hops.map((hop) => slot(cell, hop)))];
    for (const hop of hops) hop[end] = cell.y + (slots.indexOf(slot(cell, hop)) - (slots.length - 1) / 2) * SLOT_HEIGHT;
  }
}

/** Returns the SVG path of a route, and the position of its arrowhead. */
function draw({ link, hops, head, backwards }) {
  const path = hops.map(({ left, right, leftY, rightY }, at) => {
    const start = left.x + BOX_WIDTH;
    const [from, middle, to] = [1, 0.5, 0].map((share) => right.x - LABEL_WIDTH - share * CURVE_WIDTH);
    return `${at ? "L" : "M"}${start},${leftY} H${from} C${middle},${leftY} ${middle},${rightY} ${to},${rightY} H${right.x}`;
  });
  const tip = backwards ? { x: head.x + BOX_WIDTH, y: hops[0].leftY } : { x: head.x, y: hops.at(-1).rightY };
  return { link, path: path.join(" "), backwards, ...tip };
}
