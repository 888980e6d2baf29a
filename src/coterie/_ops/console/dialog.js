// The page's one modal dialog. The browser keeps the focus inside it, and returns the focus when it closes.

import { h, redraw } from "./dom.js";

/** @type {(() => import("./dom.js").Content) | null} */
let content = null;

/** @param {NonNullable<typeof content>} draw Its heading must have the id `dialog-title`. */
export function openDialog(draw) {
  content = draw;
  redraw();
}

export function closeDialog() {
  document.querySelector("dialog")?.close();
  content = null;
  redraw();
}

/** @param {typeof content} draw */
export function isOpen(draw) {
  return content === draw;
}

export function dialog() {
  return content && h("dialog", { "aria-labelledby": "dialog-title", oncancel: closeDialog }, content());
}
