// Who calls whom. Nodes sit on a ring, grouped by zone: as cards while they are few, and as dots otherwise.

import { h, redraw } from "./dom.js";
import { compareNames, count, duration, number } from "./format.js";
import { here } from "./route.js";

/** @typedef {{ name: string, zone: string, healthy: boolean, lines: string[] }} Vertex */
/** @typedef {{ from: string, to: string, perS: number, latencyS: number | null, cut: boolean }} Link */
/** @typedef {{ x: number, y: number }} Position */
/** @typedef {Vertex & Position & { angle: number }} Placed */

const MAX_CARDS = 6;
const MAX_LABELS = 72;
const MAX_LINKS = 60;
const CARD_HEIGHT = 66;
/** The source of all calls that do not come from another node. No node's name has a space. */
export const CLIENTS = "clients and own code";
const phone = matchMedia("(max-width: 600px)");
phone.addEventListener("change", redraw);

/** @param {Vertex[]} nodes @param {Link[]} links @param {string} chosen The node whose links stand out. */
export function topology(nodes, links, chosen) {
  const { cards, cardWidth, placed, hub, viewBox } = layout(nodes);
  const positions = new Map(placed.map(({ name, x, y }) => [name, { x, y }])).set(CLIENTS, hub);
  const relevant = links.filter(({ from, to }) => from !== to && ["", from, to].includes(chosen));
  const flowing = relevant.filter((link) => !link.cut).sort((a, b) => b.perS - a.perS);
  const shown = [flowing, relevant.filter((link) => link.cut)].flatMap((some) => some.slice(0, MAX_LINKS));
  const busiest = Math.max(1, flowing[0]?.perS ?? 0);
  const curves = shown.map((link) => {
    const [from, to] = [positions.get(link.from), positions.get(link.to)];
    const labelled = nodes.length <= 3 && link.from !== CLIENTS;
    return from && to && curve(link, from, to, { cards, busiest, labelled });
  });
  const shapes = placed.map((node) => {
    const current = node.name === chosen;
    const href = here({ node: current ? "" : node.name });
    return h(
      "a.node",
      { key: node.name, href, class: !node.healthy && "down", "aria-current": current || null },
      h("title", {}, [node.name, ...node.lines].join(", ")),
      cards ? card(node, cardWidth) : dot(node, nodes.length <= MAX_LABELS || current || !node.healthy),
    );
  });
  const zones = !cards && [...Map.groupBy(placed, (node) => node.zone).values()].map(zoneBand);
  const callers = shown.some((link) => link.from === CLIENTS) && hubCircle(hub);
  const omitted = `The busiest ${shown.length} of ${relevant.length} links. Pick a node to see its own.`;
  const props = { viewBox, role: "group", "aria-label": count(nodes.length, "node") };
  return [
    h("svg.topology", props, curves, zones, callers, shapes),
    shown.length < relevant.length && h("p.remark", {}, omitted),
  ];
}

/** Place the nodes around the origin. @param {Vertex[]} nodes */
function layout(nodes) {
  const cards = nodes.length <= MAX_CARDS;
  const height = cards ? 380 : 480;
  const [width, cardWidth] = phone.matches ? [height, 132] : [600, 176];
  const placed = cards
    ? stretch(ring(nodes, 1, 0), width - cardWidth - 40, height - CARD_HEIGHT - 48)
    : ring(nodes, 164, 1);
  // One or two cards fill the middle, so the callers go above them.
  const hub = { x: 0, y: nodes.length < 3 ? -120 : cards && nodes.length % 2 ? 24 : 0 };
  return { cards, cardWidth, placed, hub, viewBox: `${-width / 2} ${-height / 2} ${width} ${height}` };
}

/** @param {Vertex[]} nodes @param {number} radius @param {number} gap Empty places after each zone. */
function ring(nodes, radius, gap) {
  const sorted = nodes.toSorted((a, b) => compareNames(a.zone, b.zone) || compareNames(a.name, b.name));
  const zones = [...new Set(sorted.map((node) => node.zone))];
  const places = nodes.length + (zones.length > 1 ? gap * zones.length : 0);
  const offset = places === 2 || places === 4 ? -0.5 : 0; // Side by side, and a square.
  return sorted.map((node, index) => {
    const angle = (2 * Math.PI * (index + offset + gap * zones.indexOf(node.zone))) / places;
    return { ...node, angle, x: radius * Math.sin(angle), y: -radius * Math.cos(angle) };
  });
}

/**
 * Spread nodes over a box around the origin.
 * @param {Placed[]} nodes @param {number} width @param {number} height
 */
function stretch(nodes, width, height) {
  /** @param {Placed} node @param {"x" | "y"} axis */
  function position(node, axis) {
    const values = nodes.map((each) => each[axis]);
    const range = Math.max(...values) - Math.min(...values);
    return range < 1e-6 ? 0 : (node[axis] - Math.min(...values)) / range - 0.5;
  }
  return nodes.map((node) => ({ ...node, x: width * position(node, "x"), y: height * position(node, "y") }));
}

/**
 * @param {Link} link @param {Position} from @param {Position} to
 * @param {{ cards: boolean, busiest: number, labelled: boolean }} options
 */
function curve(link, from, to, { cards, busiest, labelled }) {
  const [midX, midY, dx, dy] = [(from.x + to.x) / 2, (from.y + to.y) / 2, to.x - from.x, to.y - from.y];
  // Between cards, the two directions bend apart. Between dots, they bend towards the centre.
  const bend = link.from === CLIENTS ? 0 : 36 / Math.hypot(dx, dy);
  const [x, y] = cards ? [midX - dy * bend, midY + dx * bend] : [midX * 0.3, midY * 0.3];
  const side = Math.sign(Math.round(midX)); // Labels point away from the centre.
  const d = `M${from.x} ${from.y}Q${x} ${y} ${to.x} ${to.y}`;
  const text = link.cut
    ? "no answer"
    : `${number(link.perS)}/s${link.latencyS ? `, ${duration(link.latencyS)}` : ""}`;
  return h(
    "g.link",
    { key: `${link.from} ${link.to}`, class: link.cut && "cut" },
    h("title", {}, `${link.from} to ${link.to}: ${text}`),
    h("path", { d, "stroke-width": 1 + ((cards ? 3 : 1) * link.perS) / busiest }),
    cards && !link.cut && h("path.flow", { d }),
    cards &&
      !link.cut &&
      h("polygon", {
        points: "5,0 -5,5 -5,-5",
        transform: `translate(${(midX + x) / 2} ${(midY + y) / 2}) rotate(${degrees(Math.atan2(dy, dx))})`,
      }),
    labelled &&
      h(
        "text",
        {
          x: (midX + x) / 2 + 12 * side,
          y: (midY + y) / 2 + (dx > 0 ? 16 : -8),
          "text-anchor": ["end", "middle", "start"][side + 1],
        },
        text,
      ),
  );
}

/** @param {Placed} node @param {number} width */
function card(node, width) {
  const letters = Math.floor(width / 6.2);
  return h(
    "g",
    { transform: `translate(${node.x - width / 2} ${node.y - CARD_HEIGHT / 2})` },
    node.zone &&
      h(
        "text.zone-name",
        node.x > 1 ? { x: width - 2, y: -6, "text-anchor": "end" } : { x: 2, y: -6 },
        shorten(`zone ${node.zone}`, letters),
      ),
    h("rect", { width, height: CARD_HEIGHT, rx: 6 }),
    h("text.name", { x: 10, y: 20 }, shorten(node.name, letters - 8)),
    h("use.icon", {
      href: node.healthy ? "#icon-ok" : "#icon-pause",
      x: width - 24,
      y: 8,
      width: 14,
      height: 14,
    }),
    node.lines.map((line, index) =>
      h(
        "text",
        { x: 10, y: 38 + 17 * index },
        line.length > letters ? `${line.slice(0, letters - 2)}…` : line,
      ),
    ),
  );
}

/** @param {Placed} node @param {boolean} labelled */
function dot(node, labelled) {
  const left = node.angle > Math.PI;
  const rotation = degrees(node.angle) + (left ? 90 : -90);
  return h(
    "g",
    { transform: `translate(${node.x} ${node.y}) rotate(${rotation})` },
    h("circle", { r: node.healthy ? 5 : 7 }),
    labelled &&
      h("text", { x: left ? -14 : 14, y: 4, "text-anchor": left ? "end" : "start" }, shorten(node.name, 10)),
  );
}

/** @param {Position} position */
function hubCircle({ x, y }) {
  const title = h("title", {}, "Calls from clients, and from a node's own code");
  return h("g.hub", {}, title, h("circle", { cx: x, cy: y, r: 28 }), h("text", { x, y: y + 4 }, "callers"));
}

/** @param {Placed[]} members */
function zoneBand(members) {
  const { zone, x, y } = members[Math.floor(members.length / 2)];
  if (!zone) return null;
  return [
    h("polyline.zone", { points: members.map((node) => `${node.x},${node.y}`).join(" ") }),
    h("text.zone-name", { x: x * 0.76, y: y * 0.8, "text-anchor": "middle" }, `zone ${zone}`),
  ];
}

/**
 * Cut from the middle, because the names of nodes differ at the end.
 * @param {string} text @param {number} letters
 */
function shorten(text, letters) {
  return text.length > letters ? `${text.slice(0, letters - 6)}…${text.slice(-5)}` : text;
}

/** @param {number} radians */
const degrees = (radians) => (radians * 180) / Math.PI;
