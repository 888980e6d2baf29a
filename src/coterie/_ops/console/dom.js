// Views describe the page with `h`, and `patch` changes the page to match.
// A string only ever becomes a text node or an attribute value, so data cannot turn into markup.

/** @typedef {Tag | string | number | false | null | undefined | Content[]} Content */
/** @typedef {Record<string, any>} Props */

const SVG = "http://www.w3.org/2000/svg";
/** @type {WeakMap<Node, Tag>} What each element was last drawn from. */
const drawn = new WeakMap();
/** @type {(Node | null)[]} */
let selectionEnds = [];

document.addEventListener("selectionchange", () => {
  const selection = getSelection();
  selectionEnds = selection && !selection.isCollapsed ? [selection.anchorNode, selection.focusNode] : [];
});

/** An element to draw. It is a class so that no JSON can pass for one. */
export class Tag {
  /** @param {string} name @param {Props} props @param {Content} children */
  constructor(name, props, children) {
    this.name = name;
    this.props = props;
    this.children = children;
  }
}

/**
 * Describe an element: `h("a.button", { href }, "Open")`.
 *
 * Props are attributes, except `key` (an identity among siblings), `style` (an object) and `on...` (handlers).
 * @param {string} selector @param {Props} props @param {Content[]} children
 */
export function h(selector, props = {}, ...children) {
  const [name, ...classes] = selector.split(".");
  if (props.class) classes.push(props.class);
  return new Tag(name, { ...props, class: classes.join(" ") || null }, children);
}

/**
 * Make the children of `parent` match `content`. Elements are reused, so they keep focus, scroll position
 * and typed text.
 * @param {Element} parent @param {Content} content
 */
export function patch(parent, content) {
  const unused = Map.groupBy(parent.childNodes, (node) => identity(drawn.get(node)));
  const nodes = flatten(content).map((child) => {
    const node = unused.get(identity(child))?.shift() ?? create(child, parent);
    if (child instanceof Tag) update(/** @type {HTMLElement} */ (node), child);
    else if (node.nodeValue !== child && !isSelected(node)) node.nodeValue = child;
    return node;
  });
  for (const node of [...unused.values()].flat()) {
    // A row that has dropped out of a live list stays for as long as the user is in it.
    const isRow = node instanceof HTMLElement && node.matches("tr, li");
    if (isRow && (node.querySelector(":focus-visible") || isSelected(node))) {
      node.dataset.gone = "";
      nodes.splice([...parent.childNodes].indexOf(node), 0, node);
    } else node.remove();
  }
  let next = parent.firstChild;
  for (const node of nodes) {
    // Moving an element would take its focus or selection away, so the others move around it.
    if (node === next || node.contains(document.activeElement) || isSelected(node)) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * Whether selected text starts or ends in `node`. A change there would undo the selection.
 * @param {Node} node
 */
function isSelected(node) {
  return selectionEnds.some((end) => node.contains(end));
}

/** @param {Content} content @returns {(Tag | string)[]} */
function flatten(content) {
  if (Array.isArray(content)) return content.flatMap(flatten);
  if (content == null || content === false || content === "") return [];
  return [content instanceof Tag ? content : String(content)];
}

/** @param {Tag | string | undefined} child */
function identity(child) {
  return child instanceof Tag ? `${child.name} ${child.props.key ?? child.props.class?.split(" ")[0]}` : "";
}

/** @param {Tag | string} child @param {Element} parent @returns {ChildNode} */
function create(child, parent) {
  if (!(child instanceof Tag)) return document.createTextNode(child);
  return document.createElementNS(child.name === "svg" ? SVG : parent.namespaceURI, child.name);
}

/** @param {HTMLElement} element @param {Tag} tag */
function update(element, tag) {
  const before = drawn.get(element)?.props ?? {};
  drawn.set(element, tag);
  element.removeAttribute("data-gone");
  patch(element, tag.children);
  for (const name of Object.keys({ ...before, ...tag.props })) {
    const value = tag.props[name];
    if (name === "key" || value === before[name]) continue;
    if (name === "style") Object.assign(element.style, { cssText: "" }, value);
    else if (/^(on.*|value|checked)$/.test(name)) Object.assign(element, { [name]: value ?? null });
    else if (value == null || (value === false && !name.startsWith("aria-"))) element.removeAttribute(name);
    else element.setAttribute(name, value);
  }
}

/** @param {string} selector @returns {HTMLElement | null} */
export function find(selector) {
  return document.querySelector(selector);
}

/** Draw the page again, after a change of state. */
export function redraw() {
  dispatchEvent(new Event("redraw"));
}
